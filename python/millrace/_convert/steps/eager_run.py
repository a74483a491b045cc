"""Runs a step in PyTorch with Millrace's random numbers, as the reference for its checks."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from ... import _torch
from ..check.eager import MillraceDraws, jittered
from ..check.outcome import Outcome
from ..module import autocast, host, stand_ins, state
from .task import StepTask


class _NormalizeParts(TorchFunctionMode):
    def __init__(self, part_sizes: Sequence[int]) -> None:
        super().__init__()
        self._part_sizes = part_sizes

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is torch.nn.functional.batch_norm and kwargs["training"] and len(self._part_sizes) > 1:
            rows, rest = divmod(len(args[0]), sum(self._part_sizes))
            if rest == 0:
                parts = args[0].split([rows * size for size in self._part_sizes])
                return torch.cat([func(part, *args[1:], **kwargs) for part in parts])
        return func(*args, **kwargs)


def add_gradients(task: StepTask, loss: Tensor, result: Outcome, in_full: bool = False) -> None:
    """Adds the trained parameters' gradients to ``result``. Large ones are summarized, unless ``in_full``."""
    trained = {name: tensor for name, tensor in task.model.named_parameters() if name in task.trained}
    result.add_gradients([loss], None, *(({}, trained) if in_full else (trained, {})))


def run_eagerly(
    task: StepTask,
    inputs: Sequence[Tensor],
    batch_dims: Sequence[int],
    part_sizes: Sequence[int],
    seed: int = 0,
    step: int = 0,
    jitter: int = 0,
    in_full: bool = False,
) -> Outcome:
    """Runs the task on a batch. ``batch_dims`` has the batch dimension of each random site."""
    model = task.model
    inputs = [tensor.detach().clone() for tensor in inputs]  # the model may write into them
    draws = MillraceDraws(batch_dims, torch.tensor([seed, step, 0, sum(part_sizes)], device="cpu"))

    def step_model() -> Outcome:
        with draws, _NormalizeParts(part_sizes):
            output = task.signature.call(model, inputs)
            if task.purpose != "predict":
                output = loss = task.signature.loss(output, task.loss, inputs)
        parts = [part for part in _torch.tree_leaves(output) if isinstance(part, Tensor)]
        result = Outcome([stand_ins.load(part.detach()) for part in parts])
        if task.training:
            add_gradients(task, loss, result, in_full)
            result.buffers = {name: buffer.detach() for name, buffer in model.named_buffers()}
        return result

    with (
        host.users_default_device(),
        stand_ins.lending(model.parameters()),
        state.borrowed(model, task.training),
        autocast.disabled(),
    ):
        state.copy_buffers(model)
        with jittered(jitter):
            return step_model()
