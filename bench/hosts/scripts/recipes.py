"""The script of recipes.py: TRL's trainers with their defaults, on a downloaded model and unequal texts."""

import importlib
import random
import resource
import time
from collections.abc import Callable
from pydoc_data.topics import topics
from typing import Any

import torch
import transformers

from .common import Report, Setup, lora_config

_SAMPLES, _LORA_RANK = 256, 16
# The columns of each job's data: the speaker, and the least and most words.
_PAIRS = {"prompt": ("user", 40, 100), "chosen": ("assistant", 8, 40), "rejected": ("assistant", 8, 40)}
_COLUMNS = {
    "SFT": {"prompt": ("user", 8, 60), "completion": ("assistant", 8, 70)},
    "DPO": _PAIRS,
    "Reward": _PAIRS,
    "KTO": {"prompt": ("user", 8, 40), "completion": ("assistant", 8, 40)},
    "GRPO": {"prompt": ("user", 30, 60)},
}
_BATCHES = {"SFT": 4, "DPO": 2, "GRPO": 8, "KTO": 4, "Reward": 2}
# What the sides must agree on. Most losses are differences, in which rounding dominates.
_COMPARED = {"SFT": "loss", "DPO": "logps/chosen", "GRPO": "entropy", "KTO": "logps/chosen", "Reward": "loss"}
_ANSWER_TOKENS = 48


def _chats(trainer: str) -> Any:
    """Returns passages of Python's manual as messages."""
    words, generator = " ".join(topics.values()).split(), random.Random(0)

    def message(role: str, least: int, most: int) -> list[dict[str, str]]:
        first = generator.randrange(len(words) - most)
        return [{"role": role, "content": " ".join(words[first : first + generator.randint(least, most)])}]

    columns = {name: [message(*kind) for _ in range(_SAMPLES)] for name, kind in _COLUMNS[trainer].items()}
    labels = {"label": [index % 8 > 0 for index in range(_SAMPLES)]} if trainer == "KTO" else {}
    return importlib.import_module("datasets").Dataset.from_dict(columns | labels)


def _fixed_answers(tokenizer: Any) -> Callable[..., torch.Tensor]:
    """Stands for ``generate``, so that every side trains on the same tokens, and only training is timed."""
    text, generator = tokenizer(" ".join(topics.values())[:100_000]).input_ids, random.Random(0)

    def answer() -> list[int]:
        first, length = generator.randrange(len(text) - _ANSWER_TOKENS), generator.randint(8, _ANSWER_TOKENS)
        return [*text[first : first + length], *[tokenizer.eos_token_id] * (_ANSWER_TOKENS - length)]

    return lambda input_ids, **_: torch.cat([input_ids, torch.tensor([answer() for _ in input_ids])], 1)


def _distinct_words(completions: list[Any], **_: object) -> list[float]:
    return [len(set(each[0]["content"].split())) / _ANSWER_TOKENS for each in completions]


class _Turns(transformers.TrainerCallback):
    """Reports after as many steps as the last message has asked for."""

    def __init__(self, report: Report, compared: str) -> None:
        self._report, self._compared, self._losses = report, compared, list[float]()
        self._wait()

    def _wait(self, **fields: object) -> None:
        self._count: Any = self._report(**fields)
        self._losses, self._start_s = [], time.perf_counter()

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
        self._losses.append(float(logs[self._compared]))
        if len(self._losses) == self._count:
            peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
            seconds = time.perf_counter() - self._start_s
            self._wait(seconds=seconds, losses=self._losses, peak_bytes=peak_bytes)


def _load(setup: Setup) -> Any:
    dtype = torch.float32 if setup["float32"] else "auto"
    if setup["trainer"] != "Reward":
        factory: Any = transformers.AutoModelForCausalLM
        return factory.from_pretrained(setup["model"], dtype=dtype)
    factory = transformers.AutoModelForSequenceClassification
    model = factory.from_pretrained(setup["model"], dtype=dtype, num_labels=1)
    torch.nn.init.constant_(model.score.weight, 1e-3)  # the same in every dtype
    return model


def train(setup: Setup, report: Report) -> None:
    """Each message is a number of steps."""
    trl, kind = importlib.import_module("trl"), setup["trainer"]
    model = _load(setup)
    if setup["is_millrace"]:
        importlib.import_module("millrace").parallelize(model)
    keys = {"use_cpu": True, "logging_steps": 1, "save_strategy": "no", "disable_tqdm": True}
    keys |= {"per_device_train_batch_size": _BATCHES[kind], "bf16": not setup["float32"]} | setup["keys"]
    options, task = {}, "SEQ_CLS" if kind == "Reward" else "CAUSAL_LM"
    if kind == "GRPO":
        keys |= {"num_generations": _BATCHES[kind], "max_completion_length": _ANSWER_TOKENS}
        options["reward_funcs"] = _distinct_words
        model.generate = _fixed_answers(transformers.AutoTokenizer.from_pretrained(setup["model"]))
    torch.manual_seed(0)  # for the adapters
    trainer = getattr(trl, f"{kind}Trainer")(
        model,
        args=getattr(trl, f"{kind}Config")(**keys),
        train_dataset=_chats(kind),
        peft_config=lora_config(_LORA_RANK, task) if setup["lora"] else None,
        **options,
    )
    for block in model.model.layers if setup["compiles"] else ():
        block.compile(dynamic=True)
    trainer.add_callback(_Turns(report, _COMPARED[kind]))
    trainer.train()
