"""Objects that a block shares with the Python code around it, such as a key-value cache among its arguments.

They are new in every call, so a conversion knows them by their structure, and not by their identity.
"""

import operator
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from ..module.guards import CONTAINERS, MISSING, is_array, items_of, refill
from ..rejection import unsupported
from .arguments import CONSTANTS, is_object

_ADVICE = "pass tensors, and return the results"


def _container_of(thing: object) -> Any:
    return thing if isinstance(thing, CONTAINERS) else vars(thing)


def _copy(container: Iterable[object]) -> Iterable[object]:
    return dict(container) if isinstance(container, dict) else list(container)


def _is_number(tensor: Tensor) -> bool:
    return type(tensor) is Tensor and tensor.dim() == 0 and not tensor.requires_grad


class Reachable:
    """The contents of the objects and containers that ``roots`` lead to, and the ids of their tensors."""

    def __init__(self, roots: Iterable[object]) -> None:
        self.tensors: set[int] = set()
        self._contents: dict[int, tuple[Any, Any]] = {}
        pending = list(roots)
        while pending:
            thing = pending.pop()
            if isinstance(thing, Tensor):
                self.tensors.add(id(thing))
            elif id(thing) not in self._contents and (isinstance(thing, CONTAINERS) or is_object(thing)):
                self._contents[id(thing)] = (thing, _copy(_container_of(thing)))
                pending += items_of(_container_of(thing))

    def objects(self) -> list[object]:
        return [thing for thing, _ in self._contents.values() if is_object(thing)]

    def is_mutable_part(self, thing: object) -> bool:
        return id(thing) in self._contents and not isinstance(thing, tuple | frozenset)

    def restore(self) -> dict[int, Any]:
        """Restores the contents, and returns those that it has replaced, by the id of their owner."""
        replaced = {}
        for key, (thing, before) in self._contents.items():
            old, new = items_of(before), items_of(_container_of(thing))
            if len(old) != len(new) or any(map(operator.is_not, old, new)):
                replaced[key] = _copy(_container_of(thing))
                refill(_container_of(thing), before)
        return replaced


def _survey(
    roots: Sequence[object], is_used: Callable[[int, object], bool]
) -> tuple[list[object], dict[int, dict[str, object]]]:
    """Numbers the objects and containers that the used objects hold, and describes the used ones."""
    things, numbers = list(roots), {id(root): number for number, root in enumerate(roots)}

    def describe(value: object) -> object:
        if isinstance(value, Tensor):
            return (value.dtype, value.item()) if _is_number(value) else Tensor
        if isinstance(value, (*CONSTANTS, type)):
            return type(value), value
        if not isinstance(value, CONTAINERS) and not is_object(value):
            return type(value)
        if id(value) in numbers:
            return numbers[id(value)]
        numbers[id(value)] = len(things)
        things.append(value)
        return type(value), isinstance(value, CONTAINERS) and list(map(describe, items_of(value)))

    descriptions = {}
    for number, thing in enumerate(things):
        if is_object(thing) and is_used(number, thing):
            descriptions[number] = {name: describe(value) for name, value in vars(thing).items()}
    return things, descriptions


def _is_described(value: object) -> bool:
    if isinstance(value, CONTAINERS):
        return all(map(_is_described, items_of(value)))
    if isinstance(value, Tensor):
        return _is_number(value)
    return isinstance(value, (*CONSTANTS, type)) or is_object(value)


@dataclass
class ObjectUse:
    """The state that a trace found in its object arguments, and the places that it wrote to.

    A place is an object's number and an attribute, or a container's number and None.
    """

    descriptions: dict[int, dict[str, object]]
    places: list[tuple[int, str | None]]

    def match(self, roots: Sequence[object]) -> list[object] | None:
        """Returns the numbered objects and containers, if they are as the trace found them."""
        things, descriptions = _survey(roots, lambda number, _: number in self.descriptions)
        return things if descriptions == self.descriptions else None

    def written(self, things: Sequence[object], changes: dict[int, Any]) -> list[object]:
        """Returns the new value of each place. ``changes`` are what ``Reachable.restore`` returned."""
        contents = [(changes[id(things[number])], name) for number, name in self.places]
        return [content if name is None else content[name] for content, name in contents]

    def write(self, things: Sequence[object], values: Sequence[Any]) -> None:
        for (number, name), value in zip(self.places, values, strict=True):
            if name is None:
                refill(things[number], value)
            else:
                vars(things[number])[name] = value


def find_use(
    roots: Sequence[object], reads: dict[int, list[str]], changes: dict[int, Any]
) -> tuple[ObjectUse, list[object]]:
    """Describes how a trace used its objects, and numbers them. ``reads`` has attributes by object id."""
    things, descriptions = _survey(
        roots, lambda number, thing: number < len(roots) or bool(reads[id(thing)]) or id(thing) in changes
    )
    places: list[tuple[int, str | None]] = []
    for number, thing in enumerate(things):
        old, new, kind = _container_of(thing), changes.get(id(thing)), type(thing).__name__
        for name in reads.get(id(thing), ()):
            if not _is_described(old.get(name)):
                raise unsupported("", f"it reads '{name}' of a {kind} among its arguments", _ADVICE)
        if new is not None and old is thing:
            places.append((number, None))
        elif new is not None:
            if old.keys() - new.keys():
                raise unsupported("", f"it deletes an attribute of a {kind}", _ADVICE)
            places += [(number, name) for name, value in new.items() if value is not old.get(name, MISSING)]
    return ObjectUse(descriptions, places), things


def settings_in(value: Any, depth: int = 6) -> object:
    """Collects the constants in a context variable's value, without the results that it gathers."""
    if isinstance(value, CONSTANTS):
        return type(value), value
    if is_array(value):
        return value.tobytes()
    if depth and (isinstance(value, CONTAINERS) or is_object(value)):
        return list(filter(None, (settings_in(item, depth - 1) for item in items_of(_container_of(value)))))
    return None
