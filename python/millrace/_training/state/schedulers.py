"""Advances learning rate schedulers: per step, per epoch, or on each evaluation."""

import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypedDict

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from ... import _torch
from ..._convert.module.signatures import parameters_of
from ..._errors import invalid
from ..._script.optimizer import as_list
from ..serialization import has_state, pack, unpack

_INTERVALS = ("step", "epoch", "manual")


class SavedSchedulers(TypedDict):
    classes: list[str]
    states: list[object]
    counts: dict[str, int]


@dataclass
class _Trigger:
    scheduler: object
    interval: str  # "step", "epoch" or "evaluation"
    advance: Callable[[int, float | None], object]  # gets the count of its intervals, and the metric


class Schedulers:
    def __init__(
        self, schedulers: object, intervals: str | Sequence[str], optimizers: Sequence[Optimizer]
    ) -> None:
        self.all: list[Any] = as_list(schedulers)
        listed = [intervals] * len(self.all) if isinstance(intervals, str) else as_list(intervals)
        if len(listed) != len(self.all) or any(each not in _INTERVALS for each in listed):
            raise invalid(
                f"lr_interval must be one of {', '.join(_INTERVALS)}, or a list with one per scheduler; "
                f"found {intervals!r}"
            )
        self._calls: list[_Trigger] = []
        for scheduler, interval in zip(self.all, listed, strict=True):
            groups = getattr(getattr(scheduler, "optimizer", optimizers[0]), "param_groups", None)
            if not hasattr(scheduler, "step") or all(groups is not each.param_groups for each in optimizers):
                raise invalid("lr_scheduler must be a scheduler of this optimizer")
            self._calls += [] if interval == "manual" else _calls_of(scheduler, interval)
        self._counts = {"step": 0, "epoch": 0}

    def names(self, *intervals: str) -> list[str]:
        """Returns the class names of the schedulers that advance at these intervals."""
        return [type(call.scheduler).__name__ for call in self._calls if call.interval in intervals]

    def check_mode(self, mode: str | None) -> None:
        for call in self._calls:
            if call.interval == "evaluation" and (own := getattr(call.scheduler, "mode", mode)) != mode:
                raise invalid(f'lr_scheduler has mode="{own}"; give fit() a monitor with that mode')

    def advance_to(self, interval: str, count: int) -> None:
        while self._counts[interval] < count:
            self._counts[interval] += 1
            _run([call for call in self._calls if call.interval == interval], self._counts[interval])

    def observe(self, metric: float, epoch: int) -> None:
        _run([call for call in self._calls if call.interval == "evaluation"], epoch, metric)

    def catch_up(self, step: int, epoch: int) -> None:
        """Replays each scheduler up to a checkpoint, unless the user has restored it."""
        self._counts = {"step": step, "epoch": epoch}
        for interval, count in self._counts.items():
            calls = [call for call in self._calls if call.interval == interval]
            reached = [_steps_made(call.scheduler) for call in calls]
            for number in range(1, count + 1):  # in turns, because two may act on one optimizer
                _run([call for call, done in zip(calls, reached, strict=True) if done < number], number)

    def state(self) -> SavedSchedulers:
        return {
            "classes": [type(each).__name__ for each in self.all],
            "states": [pack(each if has_state(each) else getattr(each, "__dict__", {})) for each in self.all],
            "counts": dict(self._counts),
        }

    def load(self, state: SavedSchedulers) -> None:
        self._counts = dict(state["counts"])
        for scheduler, saved in zip(self.all, state["states"], strict=True):
            if has_state(scheduler):
                unpack(saved, scheduler)
            elif saved:
                vars(scheduler).update(unpack(saved, vars(scheduler)))

    def apply_new_functions(self) -> list[str]:
        """Applies each LambdaLR's functions, which no checkpoint holds. Returns the rates that change."""
        changes = []
        for each in (each for each in self.all if type(each) is LambdaLR):
            for index, group in enumerate(each.optimizer.param_groups[: len(each.base_lrs)]):
                rate = each.base_lrs[index] * each.lr_lambdas[index](each.last_epoch)
                if group["lr"] == each.get_last_lr()[index] != rate:
                    changes.append(f"lr = {rate} (was {group['lr']})")
                    group["lr"] = rate
        return changes


def _steps_made(scheduler: object) -> int:
    """Returns how often it has advanced. A ChainedScheduler leaves the counting to its parts."""
    if hasattr(scheduler, "last_epoch"):
        return int(scheduler.last_epoch)
    return max(map(_steps_made, getattr(scheduler, _torch.SCHEDULERS, ())), default=0)


def _calls_of(scheduler: Any, interval: str) -> list[_Trigger]:
    """Decides when and how to advance a scheduler, from the argument that its ``step`` requires."""
    parameters = parameters_of(scheduler.step).values()
    required = [p.name for p in parameters if p.default is p.empty and p.kind <= p.POSITIONAL_OR_KEYWORD]
    argument = required[0] if len(required) == 1 else ""
    if not required:
        return [_Trigger(scheduler, interval, lambda count, metric: scheduler.step())]
    if any(word in argument for word in ("metric", "loss")):
        return [_Trigger(scheduler, "evaluation", lambda count, metric: scheduler.step(metric))]
    if any(word in argument for word in ("step", "iter", "update")):
        return [_Trigger(scheduler, "step", lambda count, metric: scheduler.step(count))]
    if "epoch" not in argument:
        raise invalid(
            f"lr_scheduler: {type(scheduler).__name__}.step needs {' and '.join(required)}; pass "
            'lr_interval="manual", and call it in a callback'
        )
    # The rest is timm's convention.
    if "Plateau" in type(scheduler).__name__:
        return [_Trigger(scheduler, "evaluation", scheduler.step)]
    calls = []
    if hasattr(scheduler, "step_update"):
        calls.append(_Trigger(scheduler, "step", lambda count, metric: scheduler.step_update(count)))
    if getattr(scheduler, "t_in_epochs", True):
        calls.append(_Trigger(scheduler, "epoch", lambda count, metric: scheduler.step(count)))
    return calls


def _run(calls: Sequence[_Trigger], count: int, metric: float | None = None) -> None:
    for call in calls:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")
            call.advance(count, metric)
