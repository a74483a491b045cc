"""Notices what the user changes in a model after its conversion."""

import torch

from ... import _torch
from ..._convert import Conversion
from ..._errors import warn


class ModelChanges:
    """Adds to a conversion's guards: the identity of tensors, gradient hooks, and the trainer's modes."""

    def __init__(self, model: torch.nn.Module) -> None:
        self._model = model
        self._modules = dict(model.named_modules(prefix="model"))
        self._tensors = [
            (f"{path}.{key}", namespace, key, tensor)
            for path, module in self._modules.items()
            for namespace in (_torch.parameters(module), _torch.buffers(module))
            for key, tensor in namespace.items()
        ]
        self._children = {path: dict(_torch.children(module)) for path, module in self._modules.items()}
        # A model whose top module is in eval() trains in training mode.
        self._modes = {path: each.training or not model.training for path, each in self._modules.items()}
        self._reports_eval = model.training
        self.flags = read_flags(model)
        self._global_hooks = _global_hooks()

    def replaced(self) -> str | None:
        """Names a parameter, buffer or submodule that is now another object."""
        for name, namespace, key, tensor in self._tensors:
            if namespace.get(key) is not tensor:
                return name
        for path, module in self._modules.items():
            if _torch.children(module) != self._children[path]:
                return f"a submodule of {path}"
        return None

    def of_training(self, training: Conversion) -> str | None:
        for name, _, _, tensor in self._tensors:
            if tensor is not None and _torch.gradient_hooks(tensor):
                return f"the gradient hooks of {name}"
        for path, module in self._modules.items():
            if any(_torch.backward_hooks(module)):
                return f"the backward hooks of {path}"
            if self._model.training and module.training != self._modes[path]:
                return f"the mode of {path}"
        if _global_hooks() != self._global_hooks:
            return "the global module hooks"
        if self._reports_eval and not self._model.training:
            self._reports_eval = False
            if any(name.endswith(".training") for name in training.guards.changes()):
                warn(
                    "the model is in eval() now, and the trainer goes on in training mode; to train without "
                    "dropout or with frozen batch norm, call eval() on those submodules only"
                )
        return self.replaced() or changed_value(training)


def changed_value(conversion: Conversion) -> str | None:
    """Names something that the conversion has read, other than a mode, and that has changed."""
    return next((name for name in conversion.guards.changes() if not name.endswith(".training")), None)


def read_flags(model: torch.nn.Module) -> dict[str, bool]:
    """Reads what decides which tensors the workers train: ``requires_grad`` and the submodules' modes."""
    flags = {name: each.training or not model.training for name, each in model.named_modules()}
    return flags | {name: parameter.requires_grad for name, parameter in model.named_parameters()}


def set_flags(model: torch.nn.Module, flags: dict[str, bool]) -> None:
    modules = {name: module for name, module in model.named_modules() if name in flags}
    if modules and not model.training:
        model.train()
    for name, module in modules.items():
        module.training = flags[name]
    for name, parameter in model.named_parameters():
        parameter.requires_grad = flags.get(name, parameter.requires_grad)


def describe_modes(model: torch.nn.Module) -> str | None:
    """Says if dropout or batch norm will not train, as inside a new wrapper around a pretrained model."""
    names = [
        name
        for name, each in model.named_modules(prefix="model")
        if not each.training
        and (isinstance(each, _torch.BatchNorm) or (isinstance(each, _torch.DropoutNd) and each.p))
    ]
    if not names or not model.training:
        return None
    more = f" and {len(names) - 1} more are" if names[1:] else " is"
    return (
        f"{names[0]}{more} in eval() mode, which turns dropout off and freezes batch norm; call "
        "model.train() first unless you intend that"
    )


def _global_hooks() -> list[int]:
    return [key for hooks in _torch.GLOBAL_HOOKS for key in hooks]
