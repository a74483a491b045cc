"""Compares a call with the largest one whose memory a whole step has shown. See call/spare_memory.h."""

import functools

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

UNKNOWN_GROWTH = 1e9  # for which no memory suffices


class _StepCounter:
    def __init__(self) -> None:
        self.steps = 0
        register_optimizer_step_post_hook(self._count)

    def _count(self, *_: object) -> None:
        if not torch.compiler.is_compiling():
            self.steps += 1


_counter = functools.cache(_StepCounter)


class CallGrowth:
    """Follows the calls of one plan. A call's peak may lie ahead until an optimizer has stepped.

    It ``has_failed`` once a device has run out of memory with kept activations.
    """

    def __init__(self) -> None:
        self.has_failed = False
        self._step = self._finished = self._started = 0

    def note(self, flops: int, has_optimizer_state: bool) -> float:
        """Returns the growth of a call that is about to start."""
        if self._step != _counter().steps and has_optimizer_state:
            self._finished = self._started
        self._step, self._started = _counter().steps, max(self._started, flops)
        return self._started / self._finished if self._finished and not self.has_failed else UNKNOWN_GROWTH
