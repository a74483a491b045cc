"""Records the operators that reach the dispatcher below autograd, in their functional forms."""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from ... import _native, _torch
from ..._errors import Error
from ..ir import sizes, traits
from ..ir.graph import (
    Argument,
    Node,
    Operator,
    Value,
    aten,
    bind,
    is_extension,
    leaves,
    map_leaves,
    operator_name,
    signature,
)
from ..ir.operators import TRACED_WHOLE, uniform
from ..ir.traits import Trait
from . import extensions, randomness
from .functional_graph import ALIASES, FunctionalGraph, Slot
from .symbolic import KEEP_ALL_ELEMENTS, Symbols
from .value_checks import ValueChecks

# A view's validity depends on strides, and a squeeze's result on sizes that were not 1 when traced.
_RESHAPES = {"view", "_unsafe_view", "_reshape_alias", "squeeze"}
_INDEX_PUTS = {aten.index_put.default, aten.index_put_.default, aten._index_put_impl_.default}
# Operators without a result that check only sizes and dtypes, which their fake forms do too.
_SIZE_CHECKS = {"_assert_tensor_metadata", "sym_constrain_range", "sym_constrain_range_for_size"}
# These read only a tensor's shape, and become ``full`` with this number or their own argument.
_FILLS = {
    **dict.fromkeys(["empty_like", "new_empty", "new_empty_strided", "zero", "zeros_like", "new_zeros"], 0),
    **dict.fromkeys(["ones_like", "new_ones"], 1),
    **dict.fromkeys(["fill", "full_like", "new_full"], None),
}
# The table of traits knows these by what they become. Their shape rules have no cases.
_RENAMED = {*_RESHAPES, *ALIASES, *_FILLS} - {"squeeze"}


def _is_same_layout(tensor: Tensor, shape: Sequence[int], strides: Sequence[int]) -> bool:
    layouts = [(tensor.shape, tensor.stride()), (shape, strides)]
    old, new = (
        [(str(n), str(n) == "1" or str(step)) for n, step in zip(*pair, strict=True)] for pair in layouts
    )
    return old == new


def _is_whole_view(op: Any, args: Sequence[Any], result: Value | None) -> bool:
    """Whether the view changes nothing. It is dropped, as a slice's backward pass copies the gradient."""
    return (
        operator_name(op) in ("expand", "reshape", "slice")
        and result is not None
        and result.shape == args[0].shape
    )


class Recorder(FunctionalGraph, _torch.TorchDispatchMode):
    """Runs operators on fake tensors, and appends them. ``decide`` gives a tensor's contents if known."""

    def __init__(
        self,
        symbols: Symbols,
        *,
        keeps_detach: bool = False,
        adopt: Callable[[Tensor], Value] | None = None,
        decide: Callable[[Value], Tensor | None] = lambda _: None,
    ) -> None:
        FunctionalGraph.__init__(self, symbols, keeps_detach, adopt)
        _torch.TorchDispatchMode.__init__(self)  # type: ignore[no-untyped-call]
        self.module_calls = 0
        self.draws: list[Node] = []
        self.key = Value(torch.int64, (4,), name="key")
        self.sparse_gradient: Error | None = None  # see ``Trace``
        self.checks = ValueChecks(self.emit)
        self._decide = decide
        self._key = self.given(self.key)

    def read(self, tensor: Tensor) -> Tensor:
        """Returns a real tensor with the contents, for code that asks for them."""
        value = self.value(tensor)
        if value.node and value.node.name in ("_is_all_true", "_is_any_true"):  # only assertions use them
            holds = value.node.name == "_is_all_true"
            (self.checks.require if holds else self.checks.forbid)(value.node.args[0], "an assertion fails")
            with _torch.disable_current_modes():
                return torch.tensor(holds)
        with _torch.disable_current_modes():
            contents = self._decide(value)
        if contents is None:
            raise self._reads_data()
        return contents

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _native.call_unobserved(self._dispatch, func, args, kwargs)

    def _dispatch(self, func: Any, args: Any, kwargs: Any) -> Any:
        if func.namespace == "prim":
            return args[0].fake_device if func is torch.ops.prim.device.default else func(*args)
        if func.namespace == "profiler":
            return func(*args, **(kwargs or {}))
        if is_extension(func) and (reason := extensions.why_unsupported(func)):
            raise self.reject(f"{func.name()} {reason}", "use PyTorch's tensor operators")
        if randomness.is_random(func):
            return self._draw(func, args, kwargs or {})
        args = bind(func, args, kwargs or {})
        if not _torch.schema(func).returns and not _torch.schema(func).is_mutable:
            return self._record_check(func, args)
        if func is aten._efficientzerotensor.default:  # it has no memory for a kernel to read
            func = aten.zeros.default
        if func is aten._conj.default and isinstance(args[0], complex):  # in a gradient formula
            func = aten.scalar_tensor.default
            args = bind(func, [args[0].conjugate()], {"dtype": torch.complex128})
        if func is aten.sgn.default and not args[0].is_complex():  # its gradient formula fixes all sizes
            func = aten.sign.default
        if func in (aten.embedding.default, aten._embedding_bag.default):
            sparse = signature(func).names.index("sparse")
            if args[sparse] and args[0].requires_grad and torch.is_grad_enabled():
                self.sparse_gradient = self.reject("its gradient is sparse", "set sparse=False")
            args[sparse] = False
        if func is aten._local_scalar_dense.default:
            return self.read(args[0]).item()
        if func in (aten.native_batch_norm.default, aten._native_batch_norm_legit.default):
            return self._batch_norm(*args)
        if func is aten._pack_padded_sequence.default:
            raise self.reject("the sizes of a packed sequence depend on the data", KEEP_ALL_ELEMENTS)
        if func is aten.masked_select.default:
            with self:
                source, mask = (aten.unsqueeze(each, 0) for each in _torch.broadcast_tensors(*args))
                return aten.index(source, [mask])
        if func is aten.index.Tensor or (
            func in _INDEX_PUTS and sizes.depends_on_data(self.value(args[2]).shape)
        ):
            args[1] = self._without_masks(*args[:2])
        if signature(func).writes_out:
            return self._write_out(func, args)
        return self._mutate(func, args) if _torch.schema(func).is_mutable else self._record(func, args)

    def _draw(self, op: _torch.OpOverload, args: Sequence[object], kwargs: dict[str, object]) -> object:
        name = _torch.opname(op)
        if not randomness.is_supported(op):
            advice = "derive the numbers from torch.rand, or draw them in the data set"
            raise self.reject(f"Millrace's generator has no {name}", advice)
        if kwargs.get("generator") is not None and randomness.is_discrete(op):
            raise self.reject(f"{name} has a generator of its own", "leave that argument out")
        with self:
            if (valid := randomness.valid_parameters(op, args, kwargs)) is not None:
                self.checks.require(self.value(valid), f"{name} gets an invalid distribution")
            return randomness.draw(op, args, kwargs, self._uniform)

    def _record_check(self, op: Any, args: list[Any]) -> None:
        if op is aten._linalg_check_errors.default:
            self.checks.forbid(self.value(args[0]), f"{args[1]} fails on a singular or invalid matrix")
        elif (name := _torch.opname(op)) == "_assert_async":
            self.checks.require(self.value(args[0]), ": ".join(["an assertion fails", *args[1:]]))
        elif name == "_assert_scalar":
            _torch.check(args[0] != 0, lambda: args[1])
        elif name not in _SIZE_CHECKS:
            raise self.reject(f"{name} has no result, and would not run", "do that outside the model")
        else:
            self._run(op, args)

    def _without_masks(self, base: Tensor, indices: Sequence[Tensor | None]) -> list[Tensor | None]:
        """Replaces each mask by the coordinates of the elements that it selects."""
        result: list[Tensor | None] = []
        for index in indices:
            if index is None or index.dtype not in (torch.bool, torch.uint8):
                result.append(index)
                continue
            for dim, size in enumerate(index.shape, len(result)):
                _torch.check(size == base.shape[dim])
            result += self._record(aten.unbind.int, [self._record(aten.nonzero.default, [index]), 1])
        return result

    def _uniform(self, shape: Sequence[int]) -> Tensor:
        values = uniform(list(shape), -1, len(self.draws), self._key)
        self.draws.append(next(node for node in reversed(self.nodes) if node.name == "uniform"))
        return values

    def _reads_data(self) -> Error:
        reason = "Python reads a tensor's value, as `if`, `.item()` and `.tolist()` do"
        return self.reject(reason, "keep the computation in tensors, for example with torch.where")

    def _run(self, op: Any, args: list[Any]) -> Any:
        fakes = map_leaves(args, lambda leaf: self._slot(leaf).fake if isinstance(leaf, Tensor) else leaf)
        guards: Any = contextlib.nullcontext()
        if op is aten.convolution.default:  # its other guards only choose a backend
            x, weight, transposed, groups = fakes[0], fakes[1], fakes[6], fakes[8]
            _torch.check(x.shape[1] == (weight.shape[0] if transposed else weight.shape[1] * groups))
            guards = self.symbols.suppress_guards()
        if torch.Tag.dynamic_output_shape in op.tags:
            self.symbols.mode.epoch += 1  # a fake tensor remembers its count, even after a recorded write
        has_cases = traits.has(op, Trait.CASES) and operator_name(op) not in _RENAMED
        try:
            with guards, self.symbols.in_operator(has_cases):
                return self.symbols.fakes.call(
                    aten.alias.default if op is aten.lift_fresh.default else op, fakes
                )
        except _torch.fake_tensor.DataDependentOutputException:
            raise self._reads_data() from None
        except _torch.fake_tensor.DynamicOutputShapeException:
            reason = f"the size of {_torch.opname(op)}'s result depends on the data"
            raise self.reject(reason, KEEP_ALL_ELEMENTS) from None
        except Error:
            raise
        except RuntimeError:  # it has no fake form, or none for symbolic sizes
            names = signature(op).names
            if is_extension(op) or not _torch.opname(op).endswith("_backward") or names[1:2] != ("self",):
                raise
            with self.symbols.mode:  # a gradient has the shape of its input
                return torch.empty_like(fakes[1])

    def _argument(self, leaf: object) -> Argument:
        if isinstance(leaf, Tensor):
            return self.value(leaf)
        return leaf if isinstance(leaf, str) else self._data_sizes.argument(self.symbols.any_expr(leaf))

    def _result_shape(self, fake: Tensor) -> list[Argument]:
        return self._shape_argument(self._describe(fake).shape)

    def _describe(self, fake: Tensor) -> Value:
        return Value(fake.dtype, tuple(map(self.symbols.any_expr, fake.shape)))

    def _name_counts(self, op: Operator, args: Sequence[object], results: Sequence[Tensor | None]) -> None:
        """Names the new sizes that depend on data. An argument's number of elements is their estimate."""
        shapes = [self.value(leaf).shape for leaf in leaves(args) if isinstance(leaf, Tensor)]
        estimate = sizes.product(max(shapes, key=sizes.has_batch, default=()))
        for result in results:
            if result is not None:
                self.symbols.name_counts(result.shape, estimate)
        if self._adopt is None:  # a backward pass, whose sizes agree by construction
            return
        if self.symbols.assumes_count:
            reason = f"{_torch.opname(op)} needs a certain value of a size that depends on the data"
            raise self.reject(reason, KEEP_ALL_ELEMENTS)

    def _guard_squeeze(self, args: list[Any]) -> None:
        """Assumes that the squeezed symbolic sizes are not 1, because the result's rank depends on that."""
        shape = self.value(args[0]).shape
        dims = leaves(args[1:]) if args[1:] and shape else range(len(shape))
        for size in (shape[dim] for dim in dims):
            if sizes.depends_on_data([size]):
                raise self.reject("the rank of squeeze's result depends on the data", "name the dimension")
            if sizes.symbols(size):
                self.symbols.assume(("ne", size, 1))

    def _record(self, op: Any, args: list[Any]) -> Any:
        if op is aten.nonzero.default and (earlier := self._data_sizes.selection(self.value(args[0]))):
            return self.given(earlier)
        result = self._run(op, args)
        fakes = list(leaves(result))
        if not any(isinstance(fake, Tensor) for fake in fakes):
            return result
        if any(isinstance(fake, Tensor) and fake.layout != torch.strided for fake in fakes):
            raise self.reject(f"{_torch.opname(op)} makes a sparse tensor", "keep it dense")
        if self.symbols.pending_fresh_unbacked_symbols:
            self._name_counts(op, args, fakes)
        if operator_name(op) == "squeeze" and self._adopt is not None:
            self._guard_squeeze(args)
        outputs = [None if fake is None else self._describe(fake) for fake in fakes]
        recorded = map_leaves(args, self._argument)
        parent = self._slot(args[0]) if op.is_view else None
        if operator_name(op) in _RESHAPES and op is not aten.view.dtype:
            op, recorded = aten.reshape.default, [recorded[0], self._result_shape(result)]
        if _is_whole_view(op, recorded, outputs[0]):
            op, recorded = aten.alias.default, recorded[:1]
        if operator_name(op) in _FILLS and not (_torch.opname(op) == "fill" and isinstance(args[1], Tensor)):
            fill = _FILLS[_torch.opname(op)]
            number = recorded[2 if _torch.opname(op) == "new_full" else 1] if fill is None else fill
            op = aten.full.default
            recorded = bind(op, [self._result_shape(result), number], {"dtype": result.dtype})
        node = Node(op, recorded, outputs, self.scope, self.function)
        values = self._append(node)
        # The autograd rules of those operators call them without gradients.
        stops_gradient = self.keeps_detach and not torch.is_grad_enabled() and node.name not in TRACED_WHOLE
        for index, fake in enumerate(fake for fake in fakes if fake is not None):
            value = values[index]
            if stops_gradient and value.dtype.is_floating_point:
                value = self.emit(aten.detach.default, value, value)
            self._slots[id(fake)] = Slot(fake, fake, value, parent, node, index)
        return result

    def _batch_norm(self, *args: Any) -> Any:
        """Records ``native_batch_norm``, which updates its running statistics without declaring so."""
        *tensors, mean, variance, training, momentum, eps = args
        if mean is None:
            return self._record(aten._native_batch_norm_legit.no_stats, [*tensors, training, momentum, eps])
        if not training:
            op = aten._native_batch_norm_legit_no_training.default
            return self._record(op, [*tensors, mean, variance, momentum, eps])
        *results, new_mean, new_variance = self._record(
            aten._native_batch_norm_legit_functional.default, list(args)
        )
        for buffer, new in ((mean, new_mean), (variance, new_variance)):
            self.value(new).dtype = buffer.dtype  # unlike the kernel, its fake form widens 16 bits
            self._write(self._slot(buffer), self.value(new))
        return tuple(results)

    def _mutate(self, op: Any, args: list[Any]) -> Any:
        target = args[0]
        if _torch.opname(op) == "as_strided_" and _is_same_layout(target, *args[1:3]):
            return target  # pooling marks its result as channels-last
        if op is aten.resize_.default and self._resize(target, args[1]):
            return target
        if _torch.opname(op) == "copy_":
            op, args = aten.expand.default, [args[1], list(target.shape), False]
            if args[0].dim() > target.dim():
                args[0] = self._record(aten.view.default, [args[0], list(target.shape)])
            source = self._record(op, args)
            new = source if source.is_contiguous() else self._record(aten.clone.default, [source, None])
        else:
            new = self._record(self._functional(op), args)
        if torch.Tag.inplace_view in op.tags:
            slot, taken = self._slot(target), self._slot(new)
            taken.parent = Slot(**vars(slot))
            self._run(op, args)
            self._slots[id(target)] = Slot(**{**vars(taken), "tensor": target, "fake": slot.fake})
            return target
        return self._store(target, new)

    def _resize(self, target: Tensor, shape: Sequence[int]) -> bool:
        """Resizes a tensor if the pass has made it empty, so that no view or caller sees the change."""
        slot = self._slot(target)
        base = slot.root
        if base.fake is not base.tensor or not base.value.node or 0 not in base.value.shape:
            return False
        zeros = aten.zeros.default
        new = self._record(zeros, bind(zeros, [list(shape)], {"dtype": target.dtype}))
        self._run(aten.resize_.default, [target, list(shape), None])
        slot.value, slot.parent = self.value(new), None
        return True

    def _write_out(self, op: Any, args: list[Any]) -> Any:
        count = sum(formal.is_out for formal in _torch.schema(op).arguments)
        targets, functional = list(leaves(args[-count:])), self._functional(op)
        results = self._record(functional, bind(functional, args[:-count], {"dtype": targets[0].dtype}))
        for target, new in zip(targets, leaves(results), strict=True):
            fits = self._describe(new).shape == self._describe(target).shape
            if not fits and not self._resize(target, new.shape):
                reason = f"{op.name()} resizes an out= argument that is not new and empty"
                raise self.reject(reason, "use the returned tensor instead")
            self._store(target, new)
        if not _torch.schema(op).returns:
            return None
        return targets[0] if count == 1 else tuple(targets)

    def _store(self, target: Tensor, new: Tensor) -> Tensor:
        if new.dtype != target.dtype:
            new = self._record(
                aten._to_copy.default, bind(aten._to_copy.default, [new], {"dtype": target.dtype})
            )
        self._write(self._slot(target), self.value(new), self.keeps_detach and not torch.is_grad_enabled())
        return target

    def _functional(self, op: Operator) -> Any:
        def input_types(overload: Operator) -> list[str]:
            return [str(formal.type) for formal in _torch.schema(overload).arguments if not formal.is_out]

        written = [formal for formal in _torch.schema(op).arguments if formal.is_write]
        returns_all = len(written) == 1 or all(formal.is_out for formal in written)
        packet = getattr(aten, _torch.opname(op).removesuffix("_"), None) if returns_all else None
        for name in packet.overloads() if packet else ():
            overload = getattr(packet, name)
            # A factory takes its dtype, layout, device and pinning from its out= argument.
            is_factory = [formal.name for formal in _torch.schema(overload).arguments[-1:]] == ["pin_memory"]
            own = input_types(overload)[:-4] if is_factory else input_types(overload)
            if not _torch.schema(overload).is_mutable and own == input_types(op):
                return overload
        raise self.reject(f"{op.name()} writes into an argument", "use the form that returns a new tensor")
