"""A model's ``hf_device_map``, which tells Transformers and Accelerate not to move its weights."""

import sys
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from ... import _torch
from ..._remote import alignment
from ..._script.devices import device_among, returned
from ..ddp.distributed import is_in_backward

_ATTRIBUTE = "hf_device_map"
_HOOK, _UNHOOKED = "_hf_hook", "_old_forward"  # Accelerate's


class DeviceMap(dict[str, str]):
    """Names the device of each part of a model. It is pickled as a plain dict.

    A deep copy of the model has its weights on the same GPUs, but is not parallelized. Copying this attribute
    therefore lets the copy's calls move their operands.
    """

    def __init__(self, model: Module, gpus: Sequence[torch.device]) -> None:
        self._model, self._gpus = weakref.ref(model), gpus
        self._replaced: object = None
        self._hooks = weakref.WeakKeyDictionary[Module, object]()

    @classmethod
    def install(cls, model: Module, gpus: Sequence[torch.device]) -> "DeviceMap":
        """Takes the place of Accelerate's map and of its hooks, whose moves would prevent a conversion."""
        installed = cls(model, gpus)
        installed._replaced, vars(model)[_ATTRIBUTE] = vars(model).get(_ATTRIBUTE), installed
        for module in filter(_only_moves_inputs, model.modules()):
            installed._hooks[module] = vars(module)[_HOOK]
            for name in (_HOOK, _UNHOOKED, "forward"):
                del vars(module)[name]
        return installed

    def describe(self, location_of: Callable[[Tensor], str | None]) -> None:
        if (model := self._model()) is not None:
            self.clear()
            self.update(_parts(model, "", location_of))

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)

    def __deepcopy__(self, memo: dict[int, Any]) -> dict[str, str]:
        model = self._model()
        if model is None or id(model) not in memo:
            return dict(self)
        for module in (memo[id(each)] for each in model.modules() if id(each) in memo):
            vars(module)[_torch.COMPILED_CALL] = _AlignedCall(module, self._gpus)
        result = DeviceMap(memo[id(model)], self._gpus)
        result.update(self)
        return result


def remove_device_map(model: Module) -> None:
    """Undoes ``DeviceMap.install``, also in a copy of the model."""
    installed = vars(model).get(_ATTRIBUTE)
    if not isinstance(installed, DeviceMap):
        return
    del vars(model)[_ATTRIBUTE]
    if installed._replaced is not None:
        vars(model)[_ATTRIBUTE] = installed._replaced
    for module, hook in installed._hooks.items():
        sys.modules["accelerate.hooks"].add_hook_to_module(module, hook)
    for attributes in map(vars, model.modules()):
        if isinstance(attributes.get(_torch.COMPILED_CALL), _AlignedCall):
            del attributes[_torch.COMPILED_CALL]


def _only_moves_inputs(module: Module) -> bool:
    """Whether Accelerate's hook for a device is all that wraps the class's ``forward``."""
    own = vars(module)
    is_hooked = type(own.get(_HOOK)).__name__ == "AlignDevicesHook" and not own[_HOOK].offload
    wrapped = getattr(own.get("forward"), "__wrapped__", None)
    return is_hooked and getattr(wrapped, "__func__", None) is type(module).forward


def _parts(
    module: Module, path: str, location_of: Callable[[Tensor], str | None]
) -> Iterator[tuple[str, str]]:
    """Yields the largest submodules whose parameters have one device, and the parameters beside them."""
    devices = set(filter(None, map(location_of, module.parameters())))
    if len(devices) <= 1:
        yield from ((path, device) for device in devices)
        return
    for name, parameter in module.named_parameters(path, recurse=False):
        if device := location_of(parameter):
            yield name, device
    for name, child in module.named_children():
        yield from _parts(child, f"{path}.{name}".lstrip("."), location_of)


class _AlignedCall:
    """Takes the place of a module's call, through the attribute that ``Module.compile`` uses."""

    def __init__(self, module: Module, gpus: Sequence[torch.device]) -> None:
        self._module, self._gpus = weakref.ref(module), gpus

    def __reduce__(self) -> tuple[type[None], tuple[()]]:
        return type(None), ()

    def __call__(self, /, *args: object, **kwargs: object) -> object:
        is_outermost = not alignment.is_active() and not is_in_backward()
        with alignment.aligned(self._gpus):
            output = getattr(self._module(), _torch.CALL)(*args, **kwargs)
        given = [leaf for leaf in _torch.tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
        return returned(output, device_among(given)) if is_outermost and given else output
