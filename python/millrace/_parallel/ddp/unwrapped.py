"""``model.module`` of a DDP script. The model has no wrapper, so a proxy tells which calls bypass DDP."""

import functools
import operator
import threading
import types
import weakref
from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.nn import Module
from torch.utils.weak import WeakIdKeyDictionary

from ..._convert.module import state
from ..._errors import script_frame
from .call_site import ITERATOR_METHODS, comes_from_model


class _ProxyThread(threading.local):
    is_inside = False  # whether this thread is in a method that was called through the proxy


class Unwrapping:
    """The state behind an ``Unwrapped``. The model's attributes hold it, so it holds the model weakly."""

    def __init__(self, model: Module) -> None:
        self._model: Callable[[], Module | None] = weakref.ref(model)
        self._class, self._attributes = type(model), vars(model)
        self._thread = _ProxyThread()
        self._given: Any = WeakIdKeyDictionary()  # the submodules that the script has got from the proxy

    def model(self) -> Module:
        """Returns the model, or a plain module with its attributes if the script kept only the proxy."""
        if (model := self._model()) is None:
            model = object.__new__(self._class)
            object.__setattr__(model, "__dict__", self._attributes)
            self._model = lambda: model
        self._class = type(model)
        return model

    def is_unwrapped_call(self, module: Module) -> bool:
        """Whether a call came through the proxy.

        The proxy gives the submodules themselves, as DDP does. Their calls count as its own from then on,
        except where the calling code gets them from the model, which DDP does not allow.
        """
        if self._thread.is_inside or (sites := self._given.get(module)) is None:
            return self._thread.is_inside
        frame, _ = script_frame()
        if (site := (frame.f_code, frame.f_lasti)) not in sites:
            sites[site] = not comes_from_model(frame, module, self.model())
        return bool(sites[site])

    def has_given(self, parameter: Tensor) -> bool:
        """Whether the script has got the parameter's module from the proxy."""
        return any(each is parameter for module in self._given for each in module.parameters(recurse=False))

    def attribute(self, name: str, proxy: "Unwrapped") -> object:
        model = self.model()
        value = self._noted(getattr(model, name))
        if not isinstance(value, types.MethodType) or value.__self__ is not model:
            return value
        function = value.__func__

        @functools.wraps(function)
        def unwrapped(owner: Module, /, *args: object, **kwargs: object) -> object:
            with state.patched(self._thread, "is_inside", True):
                result = function(owner, *args, **kwargs)
            if name in ITERATOR_METHODS:
                self._noted(owner)
            return proxy if result is owner else self._noted(result)

        return types.MethodType(unwrapped, model)

    def _noted(self, value: object) -> object:
        for module in value.modules() if isinstance(value, Module) and value not in self._given else ():
            if module is not self._model():
                self._given.setdefault(module, {})  # for each place in the code, whether it is unwrapped
        return value


class Unwrapped:
    """The model without the attribute ``module``, so that unwrapping ends. Its copies are plain modules."""

    def __init__(self, unwrapping: Unwrapping) -> None:
        object.__setattr__(self, "_unwrapping", unwrapping)

    def __getattribute__(self, name: str) -> object:
        unwrapping = object.__getattribute__(self, "_unwrapping")
        if name == "module":
            raise AttributeError(name)
        if name == "__reduce_ex__":
            return lambda protocol: (operator.getitem, ((unwrapping.model(),), 0))
        return unwrapping.attribute(name, self)

    def _forward(self, name: str, /, *args: object, **kwargs: object) -> object:
        return getattr(self, name)(*args, **kwargs)

    def __bool__(self) -> bool:
        return True


for _name in ("call", "getitem", "setitem", "delitem", "iter", "len", "repr", "setattr", "delattr", "dir"):
    setattr(Unwrapped, f"__{_name}__", functools.partialmethod(Unwrapped._forward, f"__{_name}__"))
