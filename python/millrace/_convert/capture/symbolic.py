"""Fake tensors with symbolic sizes, and the conditions that tracing puts on those sizes."""

import contextlib
import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch.fx.experimental.symbolic_shapes import DimDynamic, ShapeEnv, free_unbacked_symbols

from ... import _torch
from ..ir import sizes
from ..ir.sizes import Expr
from ..rejection import source_line, unsupported
from .fake_results import FakeResults

KEEP_ALL_ELEMENTS = "keep all elements, and use a mask, torch.where or ignore_index"

_COUNT_HINT = 1201
_REVERSED = {"StrictGreaterThan": "lt", "GreaterThan": "le"}


def _holds_from(condition: Expr, smallest: int) -> bool:
    symbols = sizes.symbols(condition) | {"B"}
    return all(sizes.holds([condition], dict.fromkeys(symbols, size)) for size in (smallest, 1 << 20))


def _singles_out_one(condition: tuple[Expr, ...]) -> bool:
    """Whether it only says that a size is not 0 or 1, which decides whether the size's stride matters."""
    operation, left, right = (*condition, None)[:3]
    if operation == "eq":
        return bool(left == ("max", 1, right) or right == ("max", 1, left))
    return operation == "ne" and (left in (0, 1) or right in (0, 1))


def _compares_strides(condition: tuple[Expr, ...]) -> bool:
    """Returns whether it says that a stride is less than a multiple of itself, as in ``8 < 8 * T``."""
    if condition[0] != "lt" or not isinstance(condition[1], int) or condition[1] < 2:
        return False
    trials = (dict.fromkeys(sizes.symbols(condition), size) for size in (2, 3, 1009))
    return _holds_from(condition, 3) and all(
        sizes.evaluate(condition[2], each) % condition[1] == 0 for each in trials
    )


def _chooses_layout(condition: Expr) -> bool:
    """Returns whether an operator without cases may test this condition only to lay out its result."""
    if not isinstance(condition, tuple) or condition[0] == "ne" or _singles_out_one(condition):
        return True
    if condition[0] not in ("lt", "le") or sizes.symbols(condition[1]):
        return False
    # A shifted sequence has one element less.
    return _holds_from(condition, 3) or condition[:2] in (("lt", 1), ("le", 2))


class _Named(_torch.Source):
    def __init__(self, symbol: str) -> None:
        object.__setattr__(self, "symbol", symbol)

    @property
    def _name_template(self) -> str:
        return str(vars(self)["symbol"])


@functools.cache
def _start_autograd() -> None:
    """Fake tensors register a GPU where there is none. If autograd first runs after that, it starts a thread
    for that GPU, and then refuses to run in a forked child.
    """
    if not torch.accelerator.is_available():
        with torch.inference_mode(False), torch.enable_grad():
            torch.autograd.backward([])


class Symbols(ShapeEnv):
    """Creates symbolic sizes, each traced at its hint, and collects the conditions on them.

    PyTorch assumes that no symbol is 1 and keeps no guard for ``if size == 1``, so ``branches``
    collects every decision made while ``in_model_code``, with its source line. It also has the decisions of
    operators with cases, and those of composite operators and gradient formulas.
    """

    def __init__(self, hints: Mapping[str, int]) -> None:
        super().__init__(duck_shape=False, allow_scalar_outputs=False, allow_dynamic_output_shape_ops=True)
        _start_autograd()
        self.mode = _torch.FakeTensorMode(shape_env=self)
        self.fakes = FakeResults(self.mode)
        self.in_model_code = False
        self.branches: dict[Expr, str] = {}
        self.fixed: dict[str, str] = {}  # symbols that were read as plain numbers, and where
        self.fixed_by_operator = False
        self.assumes_count = False
        self.chunk_sizes: set[int] = set()  # the steps of loops over a symbolic size
        self._has_cases: bool | None = None  # of the operator whose shape rule is running
        self._unequal: list[Expr] = []  # the sizes that were found to differ since the last operator
        self.values: dict[str, Any] = {}
        self._names: dict[Any, Expr] = {}
        self._convert = functools.cache(self._from_sympy)
        self.size = functools.cache(self._size)
        for name, hint in hints.items():
            symbol = self.create_symbol(hint, _Named(name), DimDynamic.DYNAMIC)
            self._names[symbol] = name
            self.values[name] = self.create_symintnode(symbol, hint=hint)

    def _get_user_frame(self) -> None:
        """Does nothing, because PyTorch would import its compiler to find the user's frame."""

    def evaluate_sym_node(self, sym_node: Any, *args: Any, **kwargs: Any) -> Any:
        asked = sym_node.expr
        answer = super().evaluate_sym_node(sym_node, *args, **kwargs)
        if free_unbacked_symbols(asked):  # the answer holds for all data, or only chooses a layout
            return answer
        if sym_node.pytype is not bool:
            doubled = {name: 2 * value.node.hint for name, value in self.values.items()}
            if sizes.evaluate(self._convert(asked), doubled) == answer:
                return answer  # such as the number of chunks
            self.fixed_by_operator |= not self.in_model_code
            for symbol in asked.free_symbols:
                self.fixed.setdefault(str(self._names[symbol]), source_line())
        elif asked.free_symbols and self.in_model_code:
            self.branches.setdefault(self._convert(asked if answer else ~asked), source_line())
        elif asked.free_symbols and self._has_cases is not False and not _torch.suppresses_guards(self)():
            with contextlib.suppress(NotImplementedError):  # `conditions` reports it, unless it always holds
                self._note_decision(self._convert(asked if answer else ~asked))
        return answer

    def _note_decision(self, condition: Expr) -> None:
        """Keeps a condition that ``conditions`` would leave out, unless it can only concern strides."""
        if not isinstance(condition, tuple) or condition[0] == "eq" or _singles_out_one(condition):
            return
        if condition[0] == "ne":
            if sizes.symbols(condition[1]).isdisjoint(sizes.symbols(condition[2])):  # no size and a multiple
                self._unequal.append(condition)
        elif _compares_strides(condition):
            return
        elif self._has_cases:
            if not _holds_from(condition, 1):
                (symbol, *others) = sizes.symbols(condition)
                self.assume(("lt", 1, symbol) if not others and _holds_from(condition, 2) else condition)
        elif condition[:2] not in (("lt", 1), ("le", 2)) and not _holds_from(condition, 2):
            self.assume(condition)

    def assume(self, condition: Expr) -> None:
        if not sizes.depends_on_data([condition]):
            self.branches.setdefault(condition, "")

    def keep_if_degenerate(self, size: Expr) -> None:
        """Guards a size that is 0 or 1 at the hints, as ``T // 4`` can be: gradient formulas assume it."""
        hints = {name: value.node.hint for name, value in self.values.items()}
        if (number := sizes.evaluate(size, hints)) in (0, 1):
            self.assume(("eq", size, number))

    @contextlib.contextmanager
    def in_operator(self, has_cases: bool) -> Iterator[None]:
        """Wraps a shape rule. If it has cases, keeps the size inequalities that led a composite to it."""
        self._has_cases = has_cases
        try:
            yield
            for condition in self._unequal if has_cases else ():
                self.assume(condition)
        finally:
            self._has_cases, self._unequal = None, []

    @property
    def count(self) -> int:
        """The number of symbols, with those of the sizes that depend on data."""
        return len(self._names)

    def conditions(self) -> list[Expr]:
        """Returns what the operators assumed, apart from what only chooses between equivalent ways."""
        return [c for guard in self.guards if not _chooses_layout(c := self._convert(guard.expr))]

    def name_counts(self, shape: Sequence[int], estimate: Expr) -> None:
        """Names the sizes that an operator has taken from its data."""
        for symbol in free_unbacked_symbols(shape):
            self._names.setdefault(symbol, ("count", len(self._names), estimate))

    def new_count(self, estimate: int) -> object:
        """Creates a size that depends on data, but on which no operator branches."""
        number = len(self._names)
        hint = _COUNT_HINT + 2 * number
        symbol = self.create_symbol(hint, _Named(f"count{number}"), DimDynamic.DYNAMIC)
        self._names[symbol] = ("count", number, self.expr(estimate))
        return self.create_symintnode(symbol, hint=hint)

    def guard_or_defer_runtime_assert(self, condition: Any, *args: Any, **kwargs: Any) -> Any:  # type: ignore[override]
        """Notes when an operator assumes a value for a size from data, where eager code might broadcast."""
        if getattr(condition, "is_Equality", False) and free_unbacked_symbols(condition):
            ratio = condition.lhs / condition.rhs
            if ratio.free_symbols and not free_unbacked_symbols(ratio):
                condition = type(condition)(*ratio.as_numer_denom())
            else:
                self.assumes_count = True
        return super().guard_or_defer_runtime_assert(condition, *args, **kwargs)

    def expr(self, size: object) -> Expr:
        """Returns the expression of a size, which must be known before a pass runs."""
        result = self.any_expr(size)
        if sizes.depends_on_data([result]):
            raise unsupported("", "it returns or keeps a size that depends on the data", KEEP_ALL_ELEMENTS)
        return result

    def any_expr(self, size: Any) -> Expr:
        symbolic = isinstance(size, torch.SymInt | torch.SymFloat | torch.SymBool)
        return self._convert(size.node.expr) if symbolic else size

    def empty(self, shape: Sequence[Expr], dtype: torch.dtype) -> torch.Tensor:
        return self.fakes.empty([self.size(size) for size in shape], dtype)

    def _size(self, expr: Expr) -> Any:
        counts = {sizes.operands(name)[0]: key for key, name in self._names.items() if sizes.is_count(name)}
        return sizes.evaluate(
            expr,
            self.values,
            min=lambda *operands: functools.reduce(torch.sym_min, operands),
            max=lambda *operands: functools.reduce(torch.sym_max, operands),
            float=torch.sym_float,
            count=lambda number, _: self.create_symintnode(counts[number], hint=None),
        )

    def _from_sympy(self, expr: Any) -> Expr:
        kind = type(expr).__name__
        if expr.is_Symbol:
            return self._names[expr]
        if kind in ("BooleanTrue", "BooleanFalse"):
            return bool(expr)
        if expr.is_Number:
            return int(expr) if expr.is_Integer else float(expr)
        operands = [self._convert(operand) for operand in expr.args]
        if kind == "Mul" and expr.args[0].is_Rational and not expr.args[0].is_Integer:
            numerator = sizes.product([expr.args[0].p, *operands[1:]])
            return ("floordiv" if expr.is_integer else "truediv", numerator, expr.args[0].q)
        if kind in _REVERSED:
            return (_REVERSED[kind], *reversed(operands))
        if kind == "OpaqueUnaryFn_sqrt":
            return ("pow", operands[0], 0.5)
        if kind not in sizes.FROM_SYMPY:
            raise NotImplementedError(f"the size {expr} has no expression in a model folder")
        return sizes.product(operands) if kind == "Mul" else (sizes.FROM_SYMPY[kind], *operands)
