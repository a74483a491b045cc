"""The scripts whose memory is measured. Each first reports its imports, and then every phase."""

from collections.abc import Iterable
from typing import Any

import torch
import transformers

from .common import LEARNING_RATE, Report, Setup, await_workers, llama, parallelized, tokens

_STEPS_BEFORE, _STEPS_AFTER = 2, 2  # saving


def create(setup: Setup, report: Report) -> None:
    llama(setup["shape"]).save_pretrained("model")


def _load(folder: str, setup: Setup, report: Report) -> tuple[Any, torch.optim.Optimizer]:
    from transformers import LlamaForCausalLM

    from millrace import parallelize  # noqa: F401 (it counts among the imports)

    report(phase="imports")
    model = parallelized(LlamaForCausalLM.from_pretrained(folder).train(), setup)
    return model, torch.optim.AdamW(model.parameters(), LEARNING_RATE)


def _train(model: Any, optimizer: Any, steps: Iterable[int], setup: Setup, report: Report) -> None:
    for step in steps:
        batch = tokens(setup["shape"], step)
        outputs = model(input_ids=batch, labels=batch)
        outputs.loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        await_workers(model)
        report(phase=f"step {step + 1}", loss=outputs.loss.item())


def _constant(optimizer: torch.optim.Optimizer) -> Any:
    return transformers.get_constant_schedule(optimizer)


def train_and_save(setup: Setup, report: Report) -> None:
    model, optimizer = _load("model", setup, report)
    report(phase="from_pretrained")
    _train(model, optimizer, range(_STEPS_BEFORE), setup, report)
    model.save_pretrained("saved")
    report(phase="save_pretrained")
    torch.save(optimizer.state_dict(), "saved/optimizer.pt")
    # These two make it a checkpoint of Transformers' Trainer.
    torch.save(_constant(optimizer).state_dict(), "saved/scheduler.pt")
    state = transformers.TrainerState(global_step=_STEPS_BEFORE, train_batch_size=setup["shape"].samples)
    state.save_to_json("saved/trainer_state.json")
    report(phase="saving the optimizer")
    _train(model, optimizer, range(_STEPS_BEFORE, _STEPS_BEFORE + _STEPS_AFTER), setup, report)


def resume(setup: Setup, report: Report) -> None:
    model, optimizer = _load("saved", setup, report)
    optimizer.load_state_dict(torch.load("saved/optimizer.pt", mmap=True))
    report(phase="loading")
    _train(model, optimizer, range(_STEPS_BEFORE, _STEPS_BEFORE + _STEPS_AFTER), setup, report)


def trainer_resume(setup: Setup, report: Report) -> None:
    from transformers import Trainer, TrainingArguments

    shape, steps = setup["shape"], _STEPS_BEFORE + _STEPS_AFTER
    data: Any = [{"input_ids": row, "labels": row} for step in range(steps) for row in tokens(shape, step)]
    model, optimizer = _load("saved", setup, report)
    arguments = TrainingArguments(
        max_steps=steps, per_device_train_batch_size=shape.samples, save_strategy="no", use_cpu=True
    )
    trainer = Trainer(model, arguments, train_dataset=data, optimizers=(optimizer, _constant(optimizer)))
    trainer.train(resume_from_checkpoint="saved")
    await_workers(model)
    report(phase=f"loading and {_STEPS_AFTER} steps")
