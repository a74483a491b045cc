"""Records the checks of values that a pass makes, such as that a matrix is not singular.

A trace assumes that each passes, and counts the elements for which it fails. ``parallelize`` reads the
counts, and repeats such a call in Python. Other graphs hold an assertion, which raises.
"""

import traceback
from collections.abc import Callable, Iterable
from typing import NamedTuple, TypeVar

import torch

from ..ir.graph import Node, Value, aten
from ..module.device_view import is_model_code
from ..rejection import source_line
from . import statements

_Optional = TypeVar("_Optional", Value, Value | None)


class Check(NamedTuple):
    violations: Value
    message: str
    is_handled: bool  # the model catches its error
    is_error: bool  # otherwise PyTorch goes on, in a way that a graph cannot


def asserted(
    emit: Callable[..., Value], values: list[_Optional], violations: Value, message: str
) -> list[_Optional]:
    """Copies ``values`` through an assertion, so that no pass removes that. None stays None."""
    flag = Value(torch.bool, ())
    holds = emit(aten.logical_not.default, flag, violations)
    passed = emit(aten._functional_assert_async.msg, flag, holds, message, holds)
    return [emit(aten.where.self, each, passed, each, each) if each else each for each in values]


def assertions(nodes: Iterable[Node]) -> set[Node | None]:
    """Returns the nodes of ``asserted`` that read the count of violations."""
    found = [node for node in nodes if node.name == "_functional_assert_async"]
    return {*found, *(node.args[0].node for node in found)}


class ValueChecks:
    def __init__(self, emit: Callable[..., Value]) -> None:
        self.made: list[Check] = []
        self._emit = emit
        self._callers = {(id(frame), frame.f_code) for frame, _ in traceback.walk_stack(None)}

    def forbid(self, flags: Value, what: str, is_error: bool = True) -> None:
        """Checks that all elements of ``flags`` are zero. ``what`` describes the failure."""
        if flags.dtype != torch.bool:
            flags = self._emit(aten.ne.Scalar, Value(torch.bool, flags.shape), flags, 0)
        count = self._emit(aten.sum.default, Value(torch.int64, ()), flags)
        line = source_line()
        self.made.append(Check(count, what + (f" ({line})" if line else ""), self._is_handled(), is_error))

    def require(self, flags: Value, what: str) -> None:
        """Checks that no element of ``flags`` is zero."""
        self.forbid(self._emit(aten.logical_not.default, Value(torch.bool, flags.shape), flags), what)

    def attach(self, values: list[_Optional], first: int = 0) -> list[_Optional]:
        """Makes copies of ``values`` that raise if a check from ``first`` on fails, and forgets those."""
        for check in self.made[first:]:
            if check.is_error:
                values = asserted(self._emit, values, check.violations, check.message)
        del self.made[first:]
        return values

    def _is_handled(self) -> bool:
        for frame, _ in traceback.walk_stack(None):
            if (id(frame), frame.f_code) in self._callers:
                break
            if is_model_code(frame) and statements.handles_failed_check(frame):
                return True
        return False
