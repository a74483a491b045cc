"""Size expressions: a number, a symbol, or a tuple of an operation and its operands.

``("count", number, estimate)`` is a size that depends on data. It occurs in shapes, but never in a manifest.
"""

import functools
import math
import operator
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

Expr = int | float | str | tuple["Expr", ...]
JsonExpr = int | float | str | Sequence["JsonExpr"]  # JSON has lists in place of tuples
Shape = tuple[Expr, ...]

# Each operation's function, its infix symbol in messages, and the SymPy classes that stand for it.
_OPERATIONS: dict[str, tuple[Callable[..., object], str, str]] = {
    "add": (lambda *terms: functools.reduce(operator.add, terms), "+", "Add"),
    "mul": (lambda *factors: functools.reduce(operator.mul, factors), "*", "Mul"),
    "min": (min, "", "Min"),
    "max": (max, "", "Max"),
    "and": (lambda *conditions: all(conditions), "and", "And"),
    "or": (lambda *conditions: any(conditions), "or", "Or"),
    "floordiv": (operator.floordiv, "//", "FloorDiv CleanDiv"),
    "mod": (operator.mod, "%", "Mod PythonMod"),
    "truediv": (operator.truediv, "/", "IntTrueDiv FloatTrueDiv"),
    "pow": (operator.pow, "**", "Pow PowByNatural FloatPow"),
    "eq": (operator.eq, "==", "Equality"),
    "ne": (operator.ne, "!=", "Unequality"),
    "lt": (operator.lt, "<", "StrictLessThan"),
    "le": (operator.le, "<=", "LessThan"),
    "floor": (math.floor, "", "floor FloorToInt"),
    "ceil": (math.ceil, "", "ceiling CeilToInt"),
    "trunc": (math.trunc, "", "TruncToInt"),
    "float": (float, "", "ToFloat"),
    "not": (operator.not_, "", "Not"),
    "count": (lambda number, estimate: estimate, "", ""),
}
FROM_SYMPY = {kind: name for name, (_, _, kinds) in _OPERATIONS.items() for kind in kinds.split()}
_NO_SYMBOLS = frozenset[str]()
_CACHED_SIZES = 4096


def operation(expr: Expr) -> str:
    """Returns "" for a number or a symbol."""
    return str(expr[0]) if isinstance(expr, tuple) else ""


def operands(expr: Expr) -> tuple[Expr, ...]:
    return expr[1:] if isinstance(expr, tuple) else ()


def factors_of(expr: Expr) -> tuple[Expr, ...]:
    return operands(expr) if operation(expr) == "mul" else (expr,)


def evaluate(expr: JsonExpr, values: Mapping[str, object], **overrides: Callable[..., object]) -> Any:
    if isinstance(expr, str):
        return values[expr]
    if not isinstance(expr, tuple | list):
        return expr
    function = overrides.get(expr[0]) or _OPERATIONS[expr[0]][0]
    return function(*(evaluate(operand, values, **overrides) for operand in expr[1:]))


def holds(conditions: Iterable[Expr], values: Mapping[str, int]) -> bool:
    """Returns whether all conditions hold for an undivided batch."""
    try:
        return all(evaluate(condition, {**values, "N": values["B"]}) for condition in conditions)
    except ZeroDivisionError:
        return False


def symbols(expr: Expr) -> frozenset[str]:
    if type(expr) is int:
        return _NO_SYMBOLS
    return _NO_SYMBOLS.union(*map(symbols, expr[1:])) if isinstance(expr, list) else _symbols_of(expr)


@functools.lru_cache(maxsize=_CACHED_SIZES)
def _symbols_of(expr: Expr) -> frozenset[str]:
    return frozenset([expr]) if isinstance(expr, str) else _NO_SYMBOLS.union(*map(symbols, operands(expr)))


def substitute(expr: Expr, replacements: Mapping[str, Expr]) -> Expr:
    if isinstance(expr, str):
        return replacements.get(expr, expr)
    if not isinstance(expr, tuple):
        return expr
    result = (expr[0], *(substitute(operand, replacements) for operand in expr[1:]))
    if not symbols(result) and not depends_on_data([result]):
        number: Expr = evaluate(result, {})
        return number
    return product(result[1:]) if result[0] == "mul" else result


def product(factors: Iterable[Expr]) -> Expr:
    flat = [part for factor in factors for part in factors_of(factor)]
    number = math.prod(part for part in flat if isinstance(part, int | float))
    rest = sorted((part for part in flat if not isinstance(part, int | float)), key=str)
    parts: list[Expr] = [number, *rest] if number != 1 or not rest else [*rest]
    return parts[0] if len(parts) == 1 else ("mul", *parts)


def total(terms: Iterable[Expr]) -> Expr:
    parts = [product([count, term]) for term, count in Counter(map(estimate, terms)).items() if term != 0]
    return ("add", *parts) if len(parts) > 1 else parts[0] if parts else 0


def is_count(expr: Expr) -> bool:
    return operation(expr) == "count"


def depends_on_data(shape: Iterable[Expr]) -> bool:
    return any(isinstance(size, tuple) and (is_count(size) or depends_on_data(size[1:])) for size in shape)


def estimate(expr: Expr) -> Expr:
    """Replaces each size that depends on data by its estimate."""
    if not isinstance(expr, tuple) or not depends_on_data([expr]):
        return expr
    return estimate(expr[2]) if is_count(expr) else (expr[0], *map(estimate, expr[1:]))


def has_batch(shape: Iterable[Expr]) -> bool:
    return _has_batch(tuple(shape))


@functools.lru_cache(maxsize=_CACHED_SIZES)
def _has_batch(shape: Shape) -> bool:
    return any("B" in symbols(size) for size in shape)


def batch_dim(shape: Iterable[Expr]) -> int | None:
    """Returns the only dimension that depends on ``B``, if its size is a multiple of ``B``."""
    return _batch_dim(tuple(shape))


@functools.lru_cache(maxsize=_CACHED_SIZES)
def _batch_dim(shape: Shape) -> int | None:
    found = [(dim, size) for dim, size in enumerate(shape) if "B" in symbols(size)]
    if len(found) != 1 or depends_on_data([found[0][1]]):
        return None
    dim, size = found[0]
    others = dict.fromkeys(symbols(size), 960)
    one = evaluate(size, others | {"B": 1})
    is_linear = all(evaluate(size, others | {"B": count}) == count * one for count in (2, 3, 1 << 20))
    return dim if is_linear else None


def describe(expr: Expr, nested: bool = False) -> str:
    if not isinstance(expr, tuple):
        return str(expr)
    if not (infix := _OPERATIONS[operation(expr)][1]):
        return f"{expr[0]}({', '.join(map(describe, expr[1:]))})"
    text = f" {infix} ".join(describe(operand, nested=True) for operand in expr[1:])
    return f"({text})" if nested else text
