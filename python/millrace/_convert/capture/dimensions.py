"""Finds the input dimensions that may change between batches, by tracing with symbols for them."""

import contextlib
import itertools
from collections.abc import Mapping, Sequence

from ... import _torch
from ..._errors import Error, invalid
from ..._wording import counted
from ..ir import sizes
from ..ir.custom_gradient import CustomGradient
from ..ir.sizes import Expr, Shape
from ..ir.trace import Trace, symbol_values
from ..rejection import unsupported
from .integers import without_reads
from .tracer import Traceable, TraceError

Shapes = list[Shape]

_PER_TOKEN = {"input_ids", "attention_mask", "token_type_ids", "position_ids"}


def _has_images(task: Traceable) -> bool:
    """Whether an input is an image. A call's mask also has four dimensions, but a sequence's length."""
    lengths = set()
    if task.is_called_by_python and task.main_input.dim() < 4:
        lengths = {t.shape[1] for t in task.example if t.dim() == 2 + t.is_floating_point()} - {1}
    return any(
        t.dim() > 3 and t.is_floating_point() and lengths.isdisjoint(t.shape[1:]) for t in task.example
    )


def _changed_dims(task: Traceable) -> list[set[int]]:
    """Finds each input's dimensions that differ from the earlier conversion's. Height and width pair up."""
    if list(map(len, task.earlier_shapes)) != [tensor.dim() for tensor in task.example]:
        return []
    result = []
    for tensor, earlier in zip(task.example, task.earlier_shapes, strict=True):
        changed = {dim for dim, size in enumerate(earlier) if size != tensor.shape[dim]}
        plane = {tensor.dim() - 2, tensor.dim() - 1}
        result.append(changed | plane if tensor.dim() > 2 and changed & plane else changed)
    return result


def _candidates(task: Traceable, dynamic: bool, changed: Sequence[set[int]] = ()) -> Shapes:
    """Gives symbols to sequence lengths, and to the sizes of images and features that have ``changed``."""
    first = task.example[0]
    if first.dim() == 0 or len(first) == 0:
        raise invalid(f"dimension 0 of '{task.names[0]}' must hold at least one sample")
    config = getattr(task.model, "config", None)
    per_token = _PER_TOKEN | (set() if getattr(config, "is_encoder_decoder", True) else {"labels"})
    has_images = _has_images(task)
    features = {
        size
        for name, tensor in task.model.named_parameters()
        if tensor.dim() > 1
        for size in tensor.shape[1:2]
    }
    names: dict[tuple[str, int, Expr], str] = {}
    shapes = []
    for index, (name, tensor) in enumerate(zip(task.names, task.example, strict=True)):
        shape: list[Expr] = list(tensor.shape)
        if task.batched[index]:
            shape[0] = "B"
        is_image = has_images and tensor.dim() > 2
        for dim, size in enumerate(shape):
            is_feature = tensor is task.main_input and tensor.is_floating_point() and dim == tensor.dim() - 1
            is_usually_fixed = is_image or (is_feature and size in features)
            has_changed = bool(changed) and dim in changed[index]
            if dynamic and size not in ("B", 0, 1) and (has_changed or not is_usually_fixed):
                group = ("tokens" if name in per_token else name, dim, size)
                if is_image:  # a target or mask that has changed along with its image
                    group = (f"image {task.earlier_shapes[index][dim]}", dim - len(shape), size)
                shape[dim] = names.setdefault(group, f"S{len(names)}")
        shapes.append(tuple(shape))
    return shapes


def _attempt(task: Traceable, shapes: Shapes, hints: Mapping[str, int]) -> tuple[Trace, dict[str, Expr]]:
    """Traces, and finds the symbols that the guards equate with a number or with an earlier symbol."""
    result = without_reads(task.unread, lambda: task.trace(shapes, hints))

    def varies(group: list[str]) -> bool:
        hint = hints[group[0]]
        others = [*range(max(2, hint - 8), hint), *range(hint + 1, hint + 9), 2 * hint, hint // 2 or 2]
        equations = [guard for guard in result.guards if sizes.operation(guard) == "eq"]
        trials = ({**hints, **dict.fromkeys(group, other)} for other in others if other != hint)
        return any(sizes.holds(equations, trial) for trial in trials)

    found: dict[str, Expr] = {}
    for symbol in hints:
        if symbol in found or varies([symbol]):
            continue
        equal = [other for other in hints if other != symbol and hints[other] == hints[symbol]]
        groups = (group for count in range(len(equal)) for group in itertools.combinations(equal, count + 1))
        tried = [*itertools.islice(groups, 256), _equated(result, symbol), equal]
        tied = next((group for group in tried if varies([symbol, *group])), None)
        if tied:
            found.update(dict.fromkeys(tied, symbol))
        elif not any(_vary_together(result, symbol, other) for other in hints if other != symbol):
            found[symbol] = hints[symbol]
    return result, found


def _equated(result: Trace, symbol: str) -> list[str]:
    """Returns the other symbols that a chain of guards sets equal to this one."""
    pairs = [{*sizes.operands(guard)} for guard in result.guards if sizes.operation(guard) == "eq"]
    group: set[Expr] = {symbol}
    for _ in result.hints:
        group = group.union(*(pair for pair in pairs if pair & group and pair <= result.hints.keys()))
    return sorted(map(str, group - {symbol}))


def _vary_together(result: Trace, symbol: str, other: str) -> bool:
    """Returns whether the guards let two sizes change in step, as with labels one shorter than the input."""
    hints = result.hints
    trials = [{symbol: hints[symbol] + step, other: hints[other] + step} for step in (-1, 1)] + [
        {symbol: 2 * hints[symbol], other: 2 * hints[other]}
    ]
    return any(sizes.holds(result.guards, hints | trial) for trial in trials)


def _distinct(hints: Mapping[str, int], symbols: list[str]) -> dict[str, int]:
    """Gives ``symbols`` nearby odd hints, which equal no other hint and are unlikely in the model."""
    result = dict(hints)
    for symbol in symbols:
        options = itertools.chain(range(hints[symbol] - 1, 4, -1), itertools.count(hints[symbol] + 1))
        result[symbol] = next(size for size in options if size % 2 and size not in result.values())
    return result


def _identifies_run(task: Traceable) -> bool:
    """Whether this is Trainer's first conversion. Checkpoints hash it, so its fixed sizes must stay."""
    return not task.is_called_by_python and not task.earlier_shapes


def _trace_open(task: Traceable, shapes: Shapes) -> tuple[Trace, dict[str, Expr]]:
    example = symbol_values(task.example, shapes)
    hints = example | {"B": max(example["B"], 2)}
    result, found = _attempt(task, shapes, hints)
    # A size may have been fixed only because it happened to equal another one, or to fill its last chunk.
    read = {s for s in result.fixed if _identifies_run(task) or ("eq", s, hints[s]) in result.guards}
    if found.keys() - read:
        with contextlib.suppress(TraceError, Error):
            other, fewer = _attempt(task, shapes, _distinct(hints, list(found)))
            if len(fewer) < len(found) and sizes.holds(other.guards, hints):
                return other, fewer
    return result, found


def trace_dynamic(task: Traceable, dynamic: bool) -> Trace:
    """Traces with the symbols ``B``, ``T``, ``T2``, ...; without ``dynamic``, with ``B`` alone."""
    shapes, widened = _candidates(task, dynamic), _candidates(task, dynamic, _changed_dims(task))
    if widened != shapes:
        with contextlib.suppress(TraceError, Error):
            return _trace_shapes(task, widened)
    return _trace_shapes(task, shapes)


def _trace_most_open(task: Traceable, shapes: Shapes) -> tuple[Trace, dict[str, Expr]]:
    """Traces, and retries with the Python forms of composite operators if those fix fewer sizes."""
    try:
        result, found = _trace_open(task, shapes)
    except TraceError as error:
        if _identifies_run(task) or "SymInt" not in str(error):
            raise
        with _torch.enable_python_dispatcher():
            return _trace_open(task, shapes)
    if result.fixed_by_operator and found:
        with contextlib.suppress(TraceError), _torch.enable_python_dispatcher():
            other, fewer = _trace_open(task, shapes)
            if len(fewer) < len(found):
                result, found = other, fewer
    return result, found


def _trace_shapes(task: Traceable, shapes: Shapes) -> Trace:
    result, found = _trace_most_open(task, shapes)
    if "B" in found:
        lines = [line for guard, line in result.guards.items() if line and "B" in sizes.symbols(guard)]
        reason = f"it works only for batches of {counted(sizes.evaluate(found['B'], {}), 'sample')}"
        advice = "take the batch size from x.shape[0], and do not convert it to a number or loop over it"
        rejection = unsupported("", reason, advice, result.fixed.get("B") or "".join(lines[:1]))
        raise TraceError(rejection, reads_batch_size=result.fixed.keys() == {"B"})
    if "B" in found.values():
        reason = "another dimension of its inputs must equal the batch size"
        raise TraceError(unsupported("", reason, "keep the samples in one dimension"))
    kept = [symbol for symbol in result.hints if symbol not in found and symbol != "B"]
    names = {"B": "B"} | {symbol: f"T{index + 1}" if index else "T" for index, symbol in enumerate(kept)}
    _rename(result, names | {symbol: sizes.substitute(expr, names) for symbol, expr in found.items()})
    result.hints = {names[symbol]: result.hints[symbol] for symbol in names}
    return result


def _rename(result: Trace, names: Mapping[str, Expr]) -> None:
    for node in dict.fromkeys([*result.nodes, *result.draws]):
        node.substitute(names)
        if isinstance(node.op, CustomGradient):
            node.op.final_names = names
    for value in result.inputs:
        value.shape = tuple(sizes.substitute(size, names) for size in value.shape)
    result.numbers = [sizes.substitute(number, names) for number in result.numbers]
    if substitute := getattr(result.structure, "substitute", None):  # a call's structure holds sizes too
        substitute(names)
    for node in result.draws:
        dim = sizes.batch_dim(node.results[0].shape)
        node.set("batch_dim", -1 if dim is None else dim)
    guards = {sizes.substitute(guard, names): line for guard, line in result.guards.items()}
    result.guards = {guard: line for guard, line in guards.items() if not _always_holds(guard)}


def _always_holds(guard: Expr) -> bool:
    """Recognizes the trivial conditions: on no symbol, between equal sides, or that a size is positive."""
    if not isinstance(guard, tuple):
        return True
    if guard[0] in ("eq", "le") and guard[1] == guard[2]:
        return True
    is_size = isinstance(guard[-1], str) or guard[-1] in [("float", name) for name in sizes.symbols(guard)]
    return is_size and guard[:2] in (("lt", 0), ("le", 0), ("le", 1))
