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
        self._step = 0
        self._finished = self._least = self._most = 0.0  # the last two are of the calls that have started

    def note(self, least: float, most: float, has_optimizer_state: bool) -> float:
        """Takes the bounds of the FLOPs of a call that is about to start, and returns its growth."""
        if self._step != _counter().steps and has_optimizer_state:
            self._finished, self._most = self._least, 0
        self._step, self._least, self._most = _counter().steps, max(self._least, least), max(self._most, most)
        return (
            max(1, self._most / self._finished) if self._finished and not self.has_failed else UNKNOWN_GROWTH
        )
