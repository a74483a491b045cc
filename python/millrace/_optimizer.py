"""Reads a ``torch.optim`` optimizer and its scheduler as the settings of Millrace's own optimizers."""

import warnings
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from ._errors import Error

Settings = dict[str, float]

# Per class: its name in run.toml, and each state tensor's name in checkpoints.
_ADAM_STATE = {"exp_avg": "m", "exp_avg_sq": "v", "step": "updates"}
_CLASSES: dict[type, tuple[str, dict[str, str]]] = {
    torch.optim.SGD: ("sgd", {"momentum_buffer": "velocity"}),
    torch.optim.Adam: ("adam", _ADAM_STATE),
    torch.optim.AdamW: ("adamw", _ADAM_STATE),
    torch.optim.RMSprop: (
        "rmsprop",
        {"square_avg": "square_avg", "momentum_buffer": "velocity", "grad_avg": "grad_avg"},
    ),
}
_NUMBERS = {
    "lr": "lr",
    "momentum": "momentum",
    "weight_decay": "weight_decay",
    "eps": "epsilon",
    "alpha": "alpha",
}
_FLAGS = ("nesterov", "centered")
_UNSUPPORTED = ("amsgrad", "maximize", "dampening", "differentiable")

KEYS = (*_NUMBERS.values(), *_FLAGS, "optimizer", "beta1", "beta2", "accumulate", "groups")
"""The keys of [train] that the optimizer decides."""


class OptimizerReader:
    def __init__(
        self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, scheduler: LRScheduler | None
    ) -> None:
        if type(optimizer) not in _CLASSES:
            raise Error(
                f"the optimizer {type(optimizer).__qualname__} is not supported; "
                "use torch.optim.SGD, Adam, AdamW or RMSprop",
                code="unsupported",
            )
        if isinstance(scheduler, ReduceLROnPlateau):
            raise Error(
                "ReduceLROnPlateau cannot advance once per step; leave out lr_scheduler, and call its "
                "step(metric) yourself between calls of fit() or step()",
                code="unsupported",
            )
        if scheduler is not None and getattr(scheduler, "optimizer", None) is not optimizer:
            raise Error("lr_scheduler must be a scheduler of this optimizer", code="invalid-argument")
        self._model, self.optimizer, self._scheduler = model, optimizer, scheduler
        self._name, self._state_names = _CLASSES[type(optimizer)]
        decoupled = {bool(group.get("decoupled_weight_decay")) for group in optimizer.param_groups}
        if len(decoupled) > 1:
            raise Error("decoupled_weight_decay must be the same in all parameter groups", code="unsupported")
        if self._name.startswith("adam"):
            self._name = "adamw" if decoupled == {True} else "adam"
        self.parameters = self._find_parameters()
        self._used: list[int] = []  # the groups that hold a trained parameter
        self._read_ahead: dict[int, list[Settings]] = {}  # by step
        for group in optimizer.param_groups:
            _settings(group)

    def _find_parameters(self) -> list[dict[str, Tensor]]:
        """Per group, those that require a gradient."""
        names = {id(parameter): name for name, parameter in self._model.named_parameters()}
        groups = [[p for p in group["params"] if p.requires_grad] for group in self.optimizer.param_groups]
        for parameter in (parameter for group in groups for parameter in group):
            if id(parameter) not in names:
                raise Error(
                    f"the optimizer holds a parameter of shape {list(parameter.shape)} that is not in the "
                    "model; create the optimizer after the model's last change, and make parameters of the "
                    "loss part of the model",
                    code="invalid-argument",
                )
        if not any(groups):
            raise Error("the optimizer holds no parameter that requires a gradient", code="invalid-argument")
        return [{names[id(parameter)]: parameter for parameter in group} for group in groups]

    def train_keys(self, trained: Collection[str]) -> dict[str, Any]:
        """The keys of [train] for a model that trains these parameters."""
        self._used = [index for index, group in enumerate(self.parameters) if group.keys() & trained]
        tables = []
        for index in self._used:
            group = self.optimizer.param_groups[index]
            table: dict[str, Any] = _settings(group) | {
                key: bool(group[key]) for key in _FLAGS if key in group
            }
            table["lr"] = float(group.get("initial_lr", group["lr"])) or 1.0  # each step brings its own
            tables.append(
                table | {"parameters": [name for name in self.parameters[index] if name in trained]}
            )
        first = {key: value for key, value in tables[0].items() if key != "parameters"}
        return first | {
            "optimizer": self._name,
            "groups": tables if len(tables) > 1 else [{"parameters": ["*"]}],
        }

    def check_unchanged(self) -> None:
        now = self._find_parameters()
        if [group.keys() for group in now] != [group.keys() for group in self.parameters]:
            raise Error(
                "the trained parameters have changed since the model was converted; "
                "close this trainer and create another",
                code="invalid-argument",
            )

    def current(self, step: int) -> list[Settings]:
        """The settings of each group in the step after ``step`` updates."""
        groups = self.optimizer.param_groups
        return self._read_ahead.get(step) or [_settings(groups[index]) for index in self._used]

    def take(self, step: int) -> list[Settings]:
        """``current``; the scheduler then advances. A prefetched step that did not run keeps its settings."""
        settings = self.current(step)
        if self._scheduler is not None and step not in self._read_ahead:
            self._read_ahead[step] = settings
            self._advance(self._scheduler)
        return settings

    def forget_before(self, step: int) -> None:
        self._read_ahead = {later: value for later, value in self._read_ahead.items() if later >= step}

    def catch_up(self, step: int) -> None:
        """Advances the scheduler to the step of a checkpoint, unless the user has restored it."""
        if self._scheduler is not None:
            for _ in range(step - getattr(self._scheduler, "last_epoch", 0)):
                self._advance(self._scheduler)

    @staticmethod
    def _advance(scheduler: LRScheduler) -> None:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")
            scheduler.step()

    def read_state(self) -> dict[str, Tensor]:
        """The state of an optimizer that has already made steps, by its names in checkpoints."""
        state = {}
        for group in self.parameters:
            for name, parameter in group.items():
                for key, value in self.optimizer.state.get(parameter, {}).items():
                    if key in self._state_names and value is not None:
                        dtype = torch.float64 if key == "step" else parameter.dtype
                        state[f"{name}/{self._state_names[key]}"] = torch.as_tensor(value, dtype=dtype)
        return state

    def state_of(self, name: str, state: Mapping[str, Tensor], steps: int) -> dict[str, Tensor]:
        """The inverse of ``read_state`` for one parameter."""
        own = {
            key: state[f"{name}/{kept}"]
            for key, kept in self._state_names.items()
            if f"{name}/{kept}" in state
        }
        if "step" in own or "square_avg" in own:
            own["step"] = torch.tensor(float(own.get("step", steps)))
        return own

    def write_state(self, state: Mapping[str, Tensor], steps: int) -> None:
        for group in self.parameters:
            for name, parameter in group.items():
                if own := self.state_of(name, state, steps):
                    self.optimizer.state[parameter] = own

    def copy_for(self, weights: Mapping[str, Tensor], step: int) -> torch.optim.Optimizer:
        """PyTorch's optimizer for these tensors, with the settings of a step and without state."""
        groups = []
        for index, settings in zip(self._used, self.current(step), strict=True):
            group = dict(self.optimizer.param_groups[index], fused=None, capturable=False)
            group.pop("param_names", None)
            group |= {key: settings[own] for key, own in _NUMBERS.items() if own in settings}
            if "betas" in group:
                group["betas"] = (settings["beta1"], settings["beta2"])
            groups.append(
                group | {"params": [weights[name] for name in self.parameters[index] if name in weights]}
            )
        return type(self.optimizer)(groups, lr=1.0)  # type: ignore[call-arg]


def _settings(group: Mapping[str, Any]) -> Settings:
    for key in _UNSUPPORTED:
        if group.get(key):
            raise Error(
                f"the optimizer option {key}={group[key]} is not supported; remove it", code="unsupported"
            )
    settings = {own: float(group[key]) for key, own in _NUMBERS.items() if key in group}
    if "betas" in group:
        settings["beta1"], settings["beta2"] = map(float, group["betas"])
    return settings
