"""Tests whether anything has changed that a trace read beside its inputs, which makes it invalid."""

import functools
import itertools
import operator
import types
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Protocol

import torch
from torch import Tensor

from ... import _torch
from ..._quantized import QuantizedTensor, encoding_of
from .elsewhere import plain_type
from .layouts import layout_of
from .targets import placed_targets, target_of

MISSING = object()
IMMUTABLE_TYPE = 1 << 8  # a flag of classes

_Test = Callable[[Any], bool]
CONTAINERS = (list, tuple, dict, set, frozenset, deque)
_VALUES = (bool, int, float, complex, str, bytes, range, slice, torch.device, types.MethodType)


class NamespaceLike(Protocol):
    """A dict of variables, or something that is read like one."""

    def get(self, name: str, default: object, /) -> object: ...


# A label, a place, a value that passes at once, and the test.
_Entry = tuple[str, NamespaceLike, str, object, _Test]


class _QuickTests:
    """Sufficient conditions for the most common tests, which run without a Python function for each.

    A model with adapters has about ten thousand.
    """

    def __init__(self) -> None:
        self._namespaces, self._names, self._values = list[dict[str, object]](), list[str](), list[object]()
        self._modules, self._classes = list[object](), list[type]()
        self._empty: list[Any] = []
        self._registries, self._keys = list[Mapping[str, object]](), list[list[str]]()

    def add(self, namespace: NamespaceLike, name: str, value: object, is_module: bool = False) -> bool:
        """Returns False for a value that may change while it stays the same object."""
        is_empty = isinstance(value, CONTAINERS) and not value
        is_mutable = isinstance(value, (*CONTAINERS, Tensor)) or is_array(value)
        if type(namespace) not in (dict, OrderedDict) or (is_mutable and not is_empty):
            return False
        self._namespaces.append(namespace)  # type: ignore[arg-type]
        self._names.append(name)
        self._values.append(value)
        if is_empty:
            self._empty.append(value)
        if is_module:
            self._modules.append(value)
            self._classes.append(type(value))
        return True

    def add_keys(self, registry: Mapping[str, object]) -> None:
        if isinstance(registry, dict) and not registry:
            self._empty.append(registry)
        else:
            self._registries.append(registry)
            self._keys.append(list(registry))

    def hold(self) -> bool:
        present = map(dict.get, self._namespaces, self._names, itertools.repeat(MISSING))
        return (
            all(map(operator.is_, present, self._values))
            and not any(self._empty)
            and list(map(type, self._modules)) == self._classes
            and list(map(list, self._registries)) == self._keys
        )


class _WeightTests:
    """The tests of parameters and buffers, which run again only when something that they read is new."""

    def __init__(self) -> None:
        self._entries = list[_Entry]()
        self._namespaces, self._names = list[dict[str, object]](), list[str]()
        self._objects: object = None  # these two are from the last time that all tests passed
        self._types: object = None

    def add(self, entry: _Entry, value: object) -> bool:
        """Returns False for a value whose test reads more than ``changes`` compares."""
        _, namespace, name, *_ = entry
        if type(namespace) not in (dict, OrderedDict) or not isinstance(value, Tensor):
            return False
        if isinstance(value, QuantizedTensor) or torch.nn.parameter.is_lazy(value):
            return False
        self._entries.append(entry)
        self._namespaces.append(namespace)  # type: ignore[arg-type]
        self._names.append(name)
        return True

    def changes(self) -> list[str]:
        weights = list(map(dict.get, self._namespaces, self._names))
        objects = list(map(id, weights)), list(map(type, weights))
        if objects == self._objects and _types_of(weights) == self._types:
            return []
        if not (changed := list(_failing(self._entries))):
            self._objects, self._types = objects, _types_of(weights)
        return changed


def _types_of(weights: list[Any]) -> object:
    targets = list(map(target_of, weights)) if placed_targets else None
    kinds = list(map(operator.attrgetter("shape", "dtype", "requires_grad", "device"), weights))
    return kinds, [each.stride() for each in weights if each.layout == torch.strided], targets


def _failing(entries: Iterable[_Entry]) -> Iterator[str]:
    for label, namespace, name, value, test in entries:
        now = namespace.get(name, MISSING)
        if now is not value and not test(now):
            yield label


class Guards:
    """The attributes and variables that a ``Watcher`` saw the model read, with their values.

    Parameters and buffers are compared by their type. Other tensors are compared by identity and, with
    ``versions``, by the writes that PyTorch has counted.
    """

    def __init__(self, versions: bool = True) -> None:
        self._versions = versions
        self._places: dict[tuple[int, str], tuple[str, NamespaceLike, str]] = {}
        self._registries: dict[int, tuple[str, Mapping[str, object]]] = {}
        self._tests: list[_Entry] = []
        self._quick, self._weights, self._other_tests = _QuickTests(), _WeightTests(), list[_Entry]()

    def add(self, label: str, namespace: NamespaceLike, name: str) -> None:
        self._places.setdefault((id(namespace), name), (label, namespace, name))

    def add_registry(self, label: str, registry: Mapping[str, object]) -> None:
        self._registries.setdefault(id(registry), (label, registry))

    def include(self, other: "Guards") -> None:
        self._places = other._places | self._places
        self._registries = other._registries | self._registries

    def discard(self, namespace: NamespaceLike, name: str) -> bool:
        """Stops guarding a name, and returns whether it was read."""
        return self._places.pop((id(namespace), name), None) is not None

    def discard_all(self, namespace: NamespaceLike) -> list[str]:
        """Stops guarding a namespace, and returns the names that were read in it."""
        return [self._places.pop(key)[2] for key in list(self._places) if key[0] == id(namespace)]

    def freeze(self) -> None:
        """Takes the present values as those that later ones are compared with."""
        self._tests, self._quick, self._weights, self._other_tests = [], _QuickTests(), _WeightTests(), []
        for label, namespace, name in self._places.values():
            value: Any = namespace.get(name, MISSING)
            is_mutable = isinstance(value, (*CONTAINERS, Tensor)) or is_array(value)
            are_hooks = name == _torch.FORWARD_HOOKS and is_mutable
            test = self._test_hooks(value) if are_hooks else self._test(value)
            self._tests.append((label, namespace, name, object() if is_mutable else value, test))
            if not self._quick.add(namespace, name, value):
                self._other_tests.append(self._tests[-1])
        first: dict[int, tuple[Mapping[str, object], str]] = {}
        for label, registry in self._registries.values():
            self._tests.append((label, {"": registry}, "", None, _has_keys(list(registry))))
            self._quick.add_keys(registry)
            for name, value in registry.items():
                if isinstance(value, Tensor):
                    test = _like(value, *first.setdefault(id(value), (registry, name)))
                else:
                    test = _same_module(value)
                entry = f"{label}.{name}", registry, name, object(), test
                self._tests.append(entry)
                if not (self._weights.add(entry, value) or self._quick.add(registry, name, value, True)):
                    self._other_tests.append(entry)

    def changes(self) -> Iterator[str]:
        """Yields the label of each value that differs from the frozen one."""
        if self._quick.hold():
            return itertools.chain(_failing(self._other_tests), self._weights.changes())
        return _failing(self._tests)

    def _test_hooks(self, hooks: Mapping[int, object]) -> _Test:
        test = self._test(effective_hooks(hooks))
        return lambda now: test(effective_hooks(now))

    def _test(self, value: Any, outer: tuple[int, ...] = ()) -> _Test:
        kind = type(value)
        if isinstance(value, CONTAINERS) and id(value) not in outer:
            if isinstance(value, set | frozenset):
                return functools.partial(operator.eq, frozenset(value))
            if not value:
                return lambda now: type(now) is kind and not now
            tests = [self._test(item, (*outer, id(value))) for item in items_of(value)]
            return lambda now: (
                type(now) is kind
                and len(items := items_of(now)) == len(tests)
                and all(test(item) for test, item in zip(tests, items, strict=True))
            )
        if is_array(value):
            content = (value.shape, value.tobytes())
            return lambda now: type(now) is kind and (now.shape, now.tobytes()) == content
        if isinstance(value, Tensor):
            counts = self._versions and not isinstance(value, torch.nn.Parameter) and not value.is_inference()
            state = (_type_of(value), counts and _torch.version(value))
            return lambda now: now is value and (_type_of(now), counts and _torch.version(now)) == state
        if (parts := _parts_of(value)) and id(value) not in outer:
            test = self._test(parts, (*outer, id(value)))
            return lambda now: now is value or test(_parts_of(now))
        if isinstance(value, _VALUES):
            return lambda now: now is value or (type(now) is kind and bool(now == value))
        return functools.partial(operator.is_, value)


def effective_hooks(hooks: Mapping[int, object]) -> list[object]:
    """Lists the hooks, except those that only make an output need a gradient for checkpointing.

    Transformers adds one more whenever checkpointing is switched on, which some trainers do in every step.
    """
    codes = ((hook, getattr(hook, "__code__", None)) for hook in hooks.values())
    return [hook for hook, code in codes if code is None or _behaviour(code) != _MARKS_OUTPUT]


def _behaviour(code: types.CodeType) -> tuple[object, ...]:
    return code.co_code, code.co_names, code.co_consts


def _mark_output(module: object, inputs: object, output: Tensor) -> None:
    output.requires_grad_(True)


_MARKS_OUTPUT = _behaviour(_mark_output.__code__)


def _parts_of(value: object) -> tuple[object, ...]:
    """Returns what makes a function equal to one that is built again; () for any other value."""
    if type(value) is functools.partial:
        return value.func, value.args, value.keywords
    if isinstance(value, types.FunctionType) and value.__closure__ is None:
        return value.__code__, value.__defaults__, value.__kwdefaults__
    return ()


def is_array(value: object) -> bool:
    return type(value).__module__ == "numpy" and hasattr(value, "tobytes")


def items_of(container: Iterable[object]) -> list[object]:
    return [*container, *container.values()] if isinstance(container, dict) else list(container)


def refill(container: Any, contents: Iterable[Any]) -> None:
    """Replaces the contents of a dict, set, list or deque."""
    container.clear()
    (container.update if isinstance(container, dict | set) else container.extend)(contents)


def _same_module(module: object) -> _Test:
    kind = type(module)
    return lambda now: now is module and type(now) is kind


def _has_keys(keys: list[str]) -> _Test:
    return lambda now: list(now) == keys


def _type_of(tensor: Tensor) -> tuple[object, ...]:
    if torch.nn.parameter.is_lazy(tensor):
        return ()
    return (
        tensor.shape,
        tensor.dtype,
        tensor.requires_grad,
        target_of(tensor),
        plain_type(tensor),
        encoding_of(tensor),
        tensor.layout == torch.strided and layout_of(tensor),
    )


def _like(tensor: Tensor, registry: Mapping[str, object], name: str) -> _Test:
    """Makes a test for a tensor of the same type. A tied one must still be that at its first place."""
    expected = _type_of(tensor)
    return lambda now: isinstance(now, Tensor) and _type_of(now) == expected and now is registry.get(name)
