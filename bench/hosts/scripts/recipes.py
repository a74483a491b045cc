"""The script of recipes.py: TRL's trainers with their defaults, on a downloaded model and unequal texts."""

import importlib
import random
import resource
import time
from pydoc_data.topics import topics
from typing import Any

import torch
import transformers

from .common import Report, Setup, lora_config

_SAMPLES, _LORA_RANK = 256, 16
# The columns of each job's data: the speaker, and the least and most words.
_COLUMNS = {
    "SFT": {"prompt": ("user", 8, 60), "completion": ("assistant", 8, 70)},
    "DPO": {"prompt": ("user", 40, 100), "chosen": ("assistant", 8, 40), "rejected": ("assistant", 8, 40)},
}
_BATCHES = {"SFT": 4, "DPO": 2}


def _chats(trainer: str) -> Any:
    """Returns passages of Python's manual as messages."""
    words, generator = " ".join(topics.values()).split(), random.Random(0)

    def message(role: str, least: int, most: int) -> list[dict[str, str]]:
        first = generator.randrange(len(words) - most)
        return [{"role": role, "content": " ".join(words[first : first + generator.randint(least, most)])}]

    columns = {name: [message(*kind) for _ in range(_SAMPLES)] for name, kind in _COLUMNS[trainer].items()}
    return importlib.import_module("datasets").Dataset.from_dict(columns)


class _Turns(transformers.TrainerCallback):
    """Reports after as many steps as the last message has asked for."""

    def __init__(self, report: Report) -> None:
        self._report, self._losses = report, list[float]()
        self._wait()

    def _wait(self, **fields: object) -> None:
        self._count: Any = self._report(**fields)
        self._losses, self._start_s = [], time.perf_counter()

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
        self._losses.append(float(logs["loss"]))
        if len(self._losses) == self._count:
            peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
            seconds = time.perf_counter() - self._start_s
            self._wait(seconds=seconds, losses=self._losses, peak_bytes=peak_bytes)


def train(setup: Setup, report: Report) -> None:
    """Each message is a number of steps."""
    trl, kind = importlib.import_module("trl"), setup["trainer"]
    factory: Any = transformers.AutoModelForCausalLM
    model = factory.from_pretrained(setup["model"], dtype=torch.float32 if setup["float32"] else "auto")
    if setup["is_millrace"]:
        importlib.import_module("millrace").parallelize(model)
    keys = {"use_cpu": True, "logging_steps": 1, "save_strategy": "no", "disable_tqdm": True}
    keys |= {"per_device_train_batch_size": _BATCHES[kind], "bf16": not setup["float32"]} | setup["keys"]
    torch.manual_seed(0)  # for the adapters
    trainer = getattr(trl, f"{kind}Trainer")(
        model,
        args=getattr(trl, f"{kind}Config")(**keys),
        train_dataset=_chats(kind),
        peft_config=lora_config(_LORA_RANK) if setup["lora"] else None,
    )
    trainer.add_callback(_Turns(report))
    trainer.train()
