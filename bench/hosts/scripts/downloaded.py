"""TRL's SFT with LoRA and its default precision, on a model from files. It reports after each phase."""

import importlib
import time
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import transformers

from .common import Report, Setup, lora_config, tokens
from .training import sft_trainer


def _read_bytes() -> int:
    """Returns what this process has read from disks so far."""
    return int(Path("/proc/self/io").read_text().split("read_bytes:")[1].split()[0])


def fine_tune(setup: Setup, report: Report) -> None:
    peft, _ = map(importlib.import_module, ("peft", "trl.trainer.sft_trainer"))
    import millrace
    from millrace._remote.assignment import Assignment

    shape, factory = setup["shape"], transformers.AutoModelForCausalLM
    torch.manual_seed(0)
    model = peft.get_peft_model(factory.from_pretrained(setup["folder"]), lora_config())
    sending_s, read_before, send = 0.0, _read_bytes(), Assignment.upload
    start = time.perf_counter()

    def timed_upload(*args: Any) -> None:
        nonlocal sending_s
        start = time.perf_counter()
        send(*args)
        sending_s += time.perf_counter() - start

    def end_phase(phase: str, **fields: object) -> None:
        nonlocal start, read_before
        seconds, read = time.perf_counter() - start, _read_bytes() - read_before
        report(phase=phase, seconds=seconds, sending_s=sending_s, read_bytes=read, **fields)
        start, read_before = time.perf_counter(), _read_bytes()

    model = millrace.parallelize(model, quantize=setup["quantize"])
    end_phase("line")
    trainer = sft_trainer(
        model,
        torch.cat([tokens(shape, step) for step in range(setup["steps"])]),
        lambda loss: end_phase("step", loss=loss),
        per_device_train_batch_size=shape.samples,
        max_steps=setup["steps"],
    )
    with mock.patch.object(Assignment, "upload", timed_upload):
        trainer.train()
    trainer.save_model("adapter")
    end_phase("save", plan=str(millrace.explain(model)))
