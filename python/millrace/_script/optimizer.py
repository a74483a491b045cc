"""Reads ``torch.optim`` optimizers as the settings of Millrace's own optimizers."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from .. import _torch
from .._convert.ir.half import master_dtype
from .._errors import invalid

Settings = dict[str, float]
Optimizers = torch.optim.Optimizer | Sequence[torch.optim.Optimizer]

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
    torch.optim.Muon: ("muon", {"momentum_buffer": "m"}),
}
_NUMBERS = {
    "lr": "lr",
    "momentum": "momentum",
    "weight_decay": "weight_decay",
    "eps": "epsilon",
    "alpha": "alpha",
}
_PROTOCOL = ("param_groups", "state", "step", "state_dict")
_FLAGS = ("nesterov", "centered")
_PYTHON_OPTIONS = ("amsgrad", "maximize", "dampening", "differentiable")
_MUON_CHOICES: dict[str, tuple[object, ...]] = {
    "ns_steps": (5,),
    "ns_coefficients": ((3.4445, -4.7750, 2.0315),),
    "adjust_lr_fn": (None, "original", "match_rms_adamw"),
}
_MUON_FLAGS = ("orthogonalize", "match_rms_adamw")

KEYS = (*_NUMBERS.values(), *_FLAGS, *_MUON_FLAGS, "optimizer", "beta1", "beta2", "accumulate", "groups")
"""The keys of [train] that the optimizer decides."""


class OptimizerReader:
    """Reads and writes the optimizers' settings and state. Their groups are numbered consecutively."""

    def __init__(self, model: torch.nn.Module, optimizers: Optimizers) -> None:
        self._model = model
        self.optimizers: list[torch.optim.Optimizer] = as_list(optimizers)
        if not self.optimizers or not all(
            hasattr(each, key) for each in self.optimizers for key in _PROTOCOL
        ):
            raise invalid("expected an optimizer, or a list of at least one")
        self.adopt(())

    def adopt(self, trained: Collection[str]) -> None:
        """Takes the present groups, for a conversion that trains these parameters."""
        self.parameters = self.find_parameters()
        self.owners = {
            name: optimizer
            for (optimizer, _), group in zip(self.groups(), self.parameters, strict=True)
            for name in group
        }
        self.name = None if self._unknown_algorithm() else _common_name(self.groups())
        self._trained = {name: p for group in self.parameters for name, p in group.items() if name in trained}
        self._used = [index for index, group in enumerate(self.parameters) if group.keys() & trained]
        self._structure = self._find_structure()

    def groups(self) -> list[tuple[torch.optim.Optimizer, dict[str, Any]]]:
        return [(optimizer, group) for optimizer in self.optimizers for group in optimizer.param_groups]

    def named_parameters(self) -> dict[str, Tensor]:
        return self._trained

    def find_parameters(self) -> list[dict[str, Tensor]]:
        """Returns each group's parameters that require a gradient, by name."""
        names = {id(parameter): name for name, parameter in self._model.named_parameters()}
        groups = [{id(p): p for p in group["params"] if p.requires_grad} for _, group in self.groups()]
        seen = set()
        for key, parameter in (item for group in groups for item in group.items()):
            if key not in names:
                raise invalid(
                    f"the optimizer holds a parameter of shape {list(parameter.shape)} that is not in the "
                    "model; create the optimizer after the model's last change, and make parameters of the "
                    "loss part of the model"
                )
            if key in seen:
                raise invalid(f"{names[key]} is in two optimizers; give it to only one")
            seen.add(key)
        if not seen:
            raise invalid("the optimizer holds no parameter that requires a gradient")
        return [{names[key]: parameter for key, parameter in group.items()} for group in groups]

    def change(self) -> str | None:
        """What has changed since ``adopt`` that the settings of a step cannot express."""
        now = self._find_structure()
        return next((f"the optimizer's {key}" for key in now if now[key] != self._structure[key]), None)

    def _find_structure(self) -> Mapping[str, object]:
        groups = [group for _, group in self.groups()]
        keys = (*_FLAGS, "decoupled_weight_decay", "adjust_lr_fn") if self.name else ()
        trained = [[id(p) for p in group["params"] if p.requires_grad] for group in groups]
        return {"trained parameters": trained} | {key: [group.get(key) for group in groups] for key in keys}

    @property
    def has_unknown_class(self) -> bool:
        return any(type(each) not in _CLASSES for each in self.optimizers)

    def why_not_native(self) -> str | None:
        """Names a feature in use that Millrace's own optimizers lack; None if they can make the update."""
        if reason := self._unknown_algorithm():
            return reason
        for each in self.optimizers:
            if _torch.has_step_hooks(each):
                return "a step hook"
            if _has_replaced_step(each):
                return "a replaced step method"
        return None if self.name else "an earlier option"

    def _unknown_algorithm(self) -> str | None:
        for optimizer, group in self.groups():
            if type(optimizer) not in _CLASSES:
                return type(optimizer).__name__
            for key in _PYTHON_OPTIONS:
                if group.get(key):
                    return f"{key}={group[key]}"
            for key, choices in _MUON_CHOICES.items():
                value = group.get(key, choices[0])
                if (tuple(value) if isinstance(value, list) else value) not in choices:
                    return f"{key}={value!r}"
        return None if _common_name(self.groups()) else "this combination of algorithms"

    def train_keys(self) -> Mapping[str, object]:
        """Returns the keys of [train] that describe these optimizers."""
        if self.name is None:  # the workers keep no state
            return {"optimizer": "sgd", "momentum": 0.0, "groups": [{"parameters": ["*"]}]}
        tables = []
        for index in self._used:
            optimizer, group = self.groups()[index]
            table: dict[str, Any] = _settings(group) | {
                key: bool(group[key]) for key in _FLAGS if key in group
            }
            if self.name == "muon":
                table["orthogonalize"] = isinstance(optimizer, torch.optim.Muon)
                table["match_rms_adamw"] = group.get("adjust_lr_fn") == "match_rms_adamw"
            table["lr"] = float(group.get("initial_lr", group["lr"])) or 1.0  # each step brings its own
            tables.append(
                table | {"parameters": [name for name in self.parameters[index] if name in self._trained]}
            )
        first = {key: value for key, value in tables[0].items() if key != "parameters"}
        return first | {
            "optimizer": self.name,
            "groups": tables if len(tables) > 1 else [{"parameters": ["*"]}],
        }

    def settings(self) -> list[Settings]:
        """Returns the settings of each group that holds a trained parameter."""
        groups = [group for index, (_, group) in enumerate(self.groups()) if index in self._used]
        if self.name is None:  # only for the log
            return [{"lr": max(0.0, float(groups[0].get("lr") or 0))}]
        return list(map(_settings, groups))

    def state_names(self) -> list[str]:
        """The names in checkpoints of the state that the workers may keep."""
        return [f"{name}/{kept}" for name in self._trained for kept in self._keys(name)]

    def used_state_names(self) -> list[str]:
        """Those of ``state_names`` that a step with the present settings creates."""
        options = {"velocity": "momentum", "grad_avg": "centered"}
        return [
            f"{name}/{kept}"
            for (_, group), parameters in zip(self.groups(), self.parameters, strict=False)
            for name in filter(self._trained.__contains__, parameters)
            for kept in self._keys(name)
            if kept not in options or group.get(options[kept])
        ]

    def place_of(self, state_name: str) -> tuple[torch.optim.Optimizer, Tensor, str]:
        """Returns the optimizer, the parameter and the key of a state tensor."""
        name, _, kept = state_name.rpartition("/")
        return self.owners[name], self._trained[name], self._keys(name)[kept]

    def get_state(self, state_name: str) -> Tensor | None:
        optimizer, parameter, key = self.place_of(state_name)
        value = optimizer.state.get(parameter, {}).get(key)
        return None if value is None else torch.as_tensor(value)

    def set_state(self, state_name: str, value: Tensor) -> None:
        name, _, kept = state_name.rpartition("/")
        if name in self._trained and kept in self._keys(name):
            optimizer, parameter, key = self.place_of(state_name)
            optimizer.state[parameter][key] = self.as_state(state_name, value)

    def as_state(self, state_name: str, value: Tensor) -> Tensor:
        """Gives one of the workers' tensors the dtype and the device that PyTorch's optimizer would."""
        optimizer, parameter, key = self.place_of(state_name)
        if key == "step":
            value = torch.tensor(float(value))
            # PyTorch counts steps on the host, unless the update is fused or may be captured.
            if not (optimizer.defaults.get("fused") or optimizer.defaults.get("capturable")):
                return value
        return value if parameter.is_meta else value.to(parameter.device)

    def count_steps(self, steps: int) -> None:
        """Sets the count of steps that PyTorch's RMSprop needs and the workers do not keep."""
        for name, parameter in self._trained.items():
            if self.name == "rmsprop":
                self.owners[name].state[parameter]["step"] = torch.tensor(float(steps))

    def read_state(self) -> dict[str, Tensor]:
        """The state of optimizers that have already made steps."""
        state, dtype = {}, master_dtype(self._trained.values())
        for state_name in self.state_names():
            if (value := self.get_state(state_name)) is not None:
                state[state_name] = value.cpu().to(
                    torch.float64 if state_name.endswith("/updates") else dtype
                )
        return state

    def _keys(self, name: str) -> dict[str, str]:
        """PyTorch's keys of a parameter's state, by those of checkpoints."""
        names = _CLASSES[type(self.owners[name])][1] if self.name else {}
        return {kept: key for key, kept in names.items()}

    def copies_for(
        self, weights: Mapping[str, Tensor], state: Mapping[str, Tensor], groups: Sequence[Settings]
    ) -> list[torch.optim.Optimizer]:
        """PyTorch's optimizers for these tensors, one per group, with this state and these settings."""
        copies = []
        for index, settings in zip(self._used, groups, strict=True):
            optimizer, original = self.groups()[index]
            group = dict(original, fused=None, capturable=False)
            group.pop("param_names", None)
            group |= {key: settings[own] for key, own in _NUMBERS.items() if own in settings}
            if "betas" in group:
                group["betas"] = (settings["beta1"], settings["beta2"])
            names = [name for name in self.parameters[index] if name in weights]
            group["params"] = [weights[name] for name in names]
            copy = type(optimizer)([group], lr=1.0)  # type: ignore[call-arg]
            for name in names:
                keys = {f"{name}/{kept}": key for kept, key in self._keys(name).items()}
                own = {key: state[kept] for kept, key in keys.items() if kept in state}
                copy.state[weights[name]] = own | {"step": torch.tensor(float(own.get("step", 0)))}
            copies.append(copy)
        return copies


def as_list(given: object) -> list[Any]:
    if given is None:
        return []
    return list(given) if isinstance(given, Sequence) else [given]


def _common_name(groups: Sequence[tuple[torch.optim.Optimizer, Mapping[str, object]]]) -> str | None:
    """The optimizer of run.toml that does the work of all, if there is one."""
    names = set()
    for optimizer, group in groups:
        name = _CLASSES[type(optimizer)][0]
        if name.startswith("adam"):
            name = "adamw" if group.get("decoupled_weight_decay") else "adam"
        names.add(name)
    if names == {"muon", "adamw"}:
        return "muon"
    return names.pop() if len(names) == 1 else None


def _has_replaced_step(optimizer: torch.optim.Optimizer) -> bool:
    step: Any = vars(optimizer).get("step")
    if step is None:
        return False
    # A scheduler wraps it to check the order of calls.
    return not (hasattr(step, _torch.WRAPPED_BY_SCHEDULER) and step.__wrapped__ is type(optimizer).step)


def _settings(group: Mapping[str, Any]) -> Settings:
    settings = {own: float(group[key]) for key, own in _NUMBERS.items() if key in group}
    if "betas" in group:
        settings["beta1"], settings["beta2"] = map(float, group["betas"])
    return settings
