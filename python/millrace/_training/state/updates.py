"""Supplies each step's optimizer settings, and makes the update where Millrace's optimizers cannot."""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import TypedDict

import torch
from torch import Tensor

from ... import _torch
from ..._convert.module.signatures import parameters_of
from ..._errors import invalid, warn
from ..._script.optimizer import OptimizerReader, Settings
from ..._wording import counted
from ..serialization import Packer, equal, pack, unpack
from .schedulers import SavedSchedulers, Schedulers

Recompute = Callable[[], tuple[float, dict[str, Tensor]]]
SavedOptimizer = TypedDict("SavedOptimizer", {"class": str, "state": object, "counters": dict[str, int]})


class SavedSettings(TypedDict, total=False):
    groups: list[dict[str, object]]
    schedulers: SavedSchedulers
    initial: "SavedSettings"  # the two keys above, as the script set them
    read_ahead: dict[int, list[Settings]]


class Updates:
    def __init__(self, optimizer: OptimizerReader, schedulers: Schedulers) -> None:
        self.optimizer, self.schedulers = optimizer, schedulers
        self.in_python = False
        self._read_ahead: dict[int, list[Settings]] = {}  # by step
        self._initial: SavedSettings = {}  # the settings that the script starts with

    def groups(self, step: int) -> list[Settings]:
        """The settings of each group in the step after ``step`` updates."""
        return self._read_ahead.get(step) or self.optimizer.settings()

    def read_ahead(self, step: int) -> list[Settings]:
        """Returns ``groups`` and advances the schedulers. A step that is read again keeps its settings."""
        groups = self.groups(step)
        if self.schedulers.names("step"):
            self._read_ahead[step] = groups
            self.schedulers.advance_to("step", step + 1)
        return groups

    def after_step(self, steps: int) -> None:
        for optimizer in self.optimizer.optimizers:
            setattr(optimizer, _torch.STEP_WAS_CALLED, True)  # or the user's schedulers warn
        self._read_ahead = {later: groups for later, groups in self._read_ahead.items() if later >= steps}
        self.schedulers.advance_to("step", steps)

    def has_unknown_scheduler(self) -> bool:
        has_one = any("initial_lr" in group for _, group in self.optimizer.groups())
        return has_one and not self.schedulers.all

    def needs_closure(self) -> bool:
        return self.in_python and any(map(_needs_closure, self.optimizer.optimizers))

    def step_in_python(self, gradients: Mapping[str, Tensor], loss: float, recompute: Recompute) -> None:
        def again() -> float:
            value, found = recompute()
            self._set_gradients(found)
            return value

        self._set_gradients(gradients)
        self.step_optimizers(loss, again)

    @contextlib.contextmanager
    def scaled_rates(self, scale: float) -> Iterator[float]:
        """Scales the learning rates inside, and yields the first group's."""
        groups = [group for _, group in self.optimizer.groups() if group.get("lr") is not None]
        with contextlib.ExitStack() as stack:
            for group in groups if scale != 1 else ():
                stack.callback(group.update, lr=group["lr"])
                group["lr"] = group["lr"] * scale
            yield float(groups[0]["lr"]) if groups else 0.0

    def step_optimizers(self, loss: float, recompute: Callable[[], float]) -> None:
        """Steps on the parameters' gradients. ``recompute`` sets them again, and returns the loss."""
        # LBFGS first asks for what the step has computed. Another pass would update batch norm twice.
        known = [loss] * isinstance(self.optimizer.optimizers[0], torch.optim.LBFGS)

        def closure() -> Tensor:
            return torch.tensor(known.pop() if known else recompute(), dtype=torch.float64)

        for optimizer in self.optimizer.optimizers:
            optimizer.step(*[closure] * _needs_closure(optimizer))  # type: ignore[arg-type]

    def _set_gradients(self, gradients: Mapping[str, Tensor]) -> None:
        for _, group in self.optimizer.groups():
            for parameter in group["params"]:
                parameter.grad = None
        for name, parameter in self.optimizer.named_parameters().items():
            if name in gradients:  # an optimizer may keep it, and the workers reuse its memory
                parameter.grad = gradients[name].to(parameter.device, copy=True)

    def settings(self) -> SavedSettings:
        """The parameter groups and the schedulers, for a checkpoint."""
        groups = [
            {key: pack(value) for key, value in group.items() if key not in ("params", "param_names")}
            for _, group in self.optimizer.groups()
        ]
        now: SavedSettings = {"groups": groups, "schedulers": self.schedulers.state()}
        self._initial = self._initial or now
        return now | {"initial": self._initial, "read_ahead": dict(self._read_ahead)}

    def load_settings(self, saved: SavedSettings, step: int, epoch: int) -> list[str]:
        """Restores them, except those that this script starts with other values. Returns what differs."""
        then, now = saved["initial"], self._initial
        if len(saved["groups"]) != len(now["groups"]):
            self.schedulers.catch_up(step, epoch)
            return [f"{counted(len(now['groups']), 'parameter group')} (was {len(saved['groups'])})"]
        changed = {
            (index, key): f"{key} = {value} (was {saved['groups'][index].get(key)})"
            for index, (old, new) in enumerate(zip(then["groups"], now["groups"], strict=False))
            for key, value in new.items()
            if not equal(old.get(key), value)
        }
        if not equal(then["schedulers"], now["schedulers"]):
            self.schedulers.catch_up(step, epoch)
            rates = f"lr = {self.optimizer.groups()[0][1].get('lr')} (was {saved['groups'][0].get('lr')})"
            return [f"lr_scheduler, so {rates}"]
        self.schedulers.load(saved["schedulers"])
        self._read_ahead = {} if changed else dict(saved["read_ahead"])
        for index, (_, group) in enumerate(self.optimizer.groups()):
            values = unpack(saved["groups"][index], group)
            group.update({key: value for key, value in values.items() if (index, key) not in changed})
        return list(dict.fromkeys([*changed.values(), *self.schedulers.apply_new_functions()]))

    def python_state(self, tensors: dict[str, Tensor]) -> list[SavedOptimizer] | None:
        """The state of optimizers that step in Python. Its tensors are added to ``tensors``."""
        if not self.in_python:
            return None
        packer = Packer(tensors)
        states: list[SavedOptimizer] = [
            {
                "class": type(each).__name__,
                "state": packer.pack(each.state_dict() | {"param_groups": None}),
                "counters": {key: value for key, value in vars(each).items() if type(value) is int},
            }
            for each in self.optimizer.optimizers
        ]
        if packer.omitted:
            warn(
                f"the checkpoint omits the optimizer's state of type {', '.join(sorted(packer.omitted))}; "
                "let its state_dict return tensors and plain values"
            )
        return states

    def check_classes(self, states: list[SavedOptimizer] | None) -> None:
        """Raises if the checkpoint has other optimizers. The workers compare only Millrace's own."""
        own = ", ".join(type(each).__name__ for each in self.optimizer.optimizers)
        saved = ", ".join(state["class"] for state in states) if states else "SGD"
        if saved != own and (states or self.optimizer.name is None):
            raise invalid(f"the checkpoint was made with the optimizer {saved}, and this run has {own}")

    def load_python_state(self, states: list[SavedOptimizer], tensors: Mapping[str, Tensor]) -> None:
        for optimizer, state in zip(self.optimizer.optimizers, states, strict=True):
            current, groups = optimizer.state_dict(), optimizer.param_groups
            loaded = unpack(state["state"], current, tensors)
            count = sum(len(group["params"]) for group in groups)
            if any(type(index) is int and index >= count for index in loaded.get("state", ())):
                raise invalid(
                    "the checkpoint's optimizer has more parameters; add its groups before resuming"
                )
            optimizer.load_state_dict(loaded | {"param_groups": current["param_groups"]})
            if not any(isinstance(each, torch.optim.Optimizer) for each in vars(optimizer).values()):
                optimizer.param_groups = groups  # the script may hold these dicts
            vars(optimizer).update(state["counters"])


def _needs_closure(optimizer: torch.optim.Optimizer) -> bool:
    """True for LBFGS, and for sharpness-aware optimizers, which declare the closure optional."""
    closure = parameters_of(type(optimizer).step).get("closure")
    return closure is not None and (closure.default is closure.empty or hasattr(optimizer, "first_step"))
