"""Stand-ins for a model's integer arguments, so that a trace can hold for other values too."""

import sys
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch

from ... import _torch
from ..ir.trace import Trace
from ..module.device_view import is_model_code

_MOST_ATTEMPTS = 3
_KEPT = {
    "__class__",
    "__delattr__",
    "__doc__",
    "__getattribute__",
    "__init__",
    "__init_subclass__",
    "__new__",
}
_KEPT |= {"__setattr__", "__subclasshook__"}


class UnreadInteger:
    """Can only be passed on. Any use removes its ``index`` from ``unread``, and ends the trace."""

    __slots__ = ("_index", "_unread")

    def __init__(self, index: int, unread: set[int]) -> None:
        self._index, self._unread = index, unread

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Makes ``isinstance`` take it for an integer, except in the converter."""
        is_converter = str(sys._getframe(1).f_globals.get("__name__")).startswith("millrace.")
        return UnreadInteger if is_converter else int

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> NoReturn:
        leaves = _torch.tree_leaves((args, kwargs))
        used: UnreadInteger = next(each for each in leaves if isinstance(each, cls))
        used._use()

    def _use(self, *args: object) -> NoReturn:
        self._unread.discard(self._index)
        raise TypeError("the trace needs this integer's value")


for _name in set(dir(int)) - _KEPT:
    setattr(UnreadInteger, _name, UnreadInteger._use if _name[0] == "_" else property(UnreadInteger._use))


class SizeArgument(torch.SymInt):
    """A symbolic size that the model's ``isinstance`` takes for an integer."""

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return int if is_model_code(sys._getframe(1)) else SizeArgument


def without_reads(unread: set[int], trace: Callable[[], Trace]) -> Trace:
    """Repeats ``trace`` until it uses none of the integers that remain in ``unread``.

    C code may refuse a stand-in without using it, so a trace that fails is repeated with all values.
    """
    for _ in range(_MOST_ATTEMPTS):
        if not (before := set(unread)):
            break
        try:
            result = trace()
        except Exception:
            if unread == before:
                break
        else:
            if unread == before:
                return result
    before = set(unread)
    unread.clear()
    try:
        return trace()
    except Exception:
        unread |= before  # they were not the cause, and the caller may try other sizes
        raise


def stand_ins_for(values: Sequence[Any], unread: set[int]) -> list[Any]:
    """Returns what a trace passes for these integers, which may be symbolic."""
    sized = [SizeArgument(each.node) if isinstance(each, torch.SymInt) else each for each in values]
    return [UnreadInteger(index, unread) if index in unread else each for index, each in enumerate(sized)]
