"""What the converter knows about each operator. CONTRIBUTING.md explains how to add one.

An operator *works along* a dimension of an operand if a result can depend on several entries of that
dimension, or on an entry's position in it. Along the other dimensions, slices are computed independently.
An operator that is not listed works along all dimensions, so it divides no batch and skips no rows.
"""

import enum
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import torch

from . import sizes
from .graph import Node, Operator, Size, Value, leaves, operator_name


class Trait(enum.Flag):
    NONE = 0
    ELEMENTWISE = enum.auto()  # broadcasts its operands
    ALONG_DIM = enum.auto()  # works along `dim` of all operands, and keeps or removes that dimension
    FILL = enum.auto()  # all elements of its result are equal, or undefined
    COPY = enum.auto()  # keeps all elements of its operand, in any shape or dtype
    MOVE = enum.auto()  # each element of a result is one of its first argument's
    SPLICE = enum.auto()  # cuts or joins along a dimension; `order` follows the samples through that
    GATHER = enum.auto()  # reads at indices
    SCATTER = enum.auto()  # writes at indices
    PAIRED = enum.auto()  # pairs its operands by position, although their shapes may differ
    LOSS = enum.auto()  # has the argument `reduction`, and one term per element or per row
    LINEAR = enum.auto()  # in its first argument
    ADDITIVE = enum.auto()  # linear in all its floating-point operands together
    PRODUCT = enum.auto()  # linear in each operand
    FINITE = enum.auto()  # results and gradients are finite where an operand is zero
    STEP = enum.auto()  # it or its gradient jumps or has a pole, so the least rounding error can change it
    SHIFT = enum.auto()  # turns exact zeros into other numbers
    CASES = enum.auto()  # its result's shape or its gradient formula differs between ranges of sizes
    UNCHECKED = enum.auto()  # may use an integer operand as an offset without checking it


Rule = Callable[[Node, str, Value], Iterable[int]]
"""The dimensions of an operand that a node works along, given the argument's name. They may be negative."""


class _OperatorFacts(NamedTuple):
    rule: Rule
    traits: Trait


def _none(node: Node, name: str, operand: Value) -> Iterable[int]:
    return ()


def _all(node: Node, name: str, operand: Value) -> Iterable[int]:
    return range(len(operand.shape))


def _after(count: int) -> Rule:
    return lambda node, name, operand: range(count, len(operand.shape))


def _last(count: int) -> Rule:
    return lambda node, name, operand: range(len(operand.shape))[-count:]


def _at(*dims: int) -> Rule:
    return lambda node, name, operand: dims


def _named(*arguments: str) -> Rule:
    """Makes a rule for the dimensions that these arguments name, or for all if they name none."""

    def rule(node: Node, name: str, operand: Value) -> Iterable[int]:
        dims = [dim for each in arguments for dim in leaves(node.named.get(each)) if dim is not None]
        return dims or _all(node, name, operand)

    return rule


def _by_argument(others: Rule = _all, /, **rules: Rule) -> Rule:
    return lambda node, name, operand: rules.get(name, others)(node, name, operand)


def _unless(argument: str, rule: Rule) -> Rule:
    """Extends a rule: a node that sets this argument works along all dimensions."""
    return lambda node, name, operand: (_all if node.named[argument] else rule)(node, name, operand)


def _all_but(dim: int, operand: Value) -> list[int]:
    return [other for other in range(len(operand.shape)) if other != dim % len(operand.shape)]


def _renorm(node: Node, name: str, operand: Value) -> Iterable[int]:
    return _all_but(node.named["dim"], operand)


def _repeat(node: Node, name: str, operand: Value) -> Iterable[int]:
    return [dim for dim in range(-len(operand.shape), 0) if node.named["repeats"][dim] != 1]


def _padding(node: Node, name: str, operand: Value) -> Iterable[int]:
    return [-1 - place // 2 for place, width in enumerate(node.named["pad"]) if width != 0]


def _layer_norm(node: Node, name: str, operand: Value) -> Iterable[int]:
    return range(-len(node.named["normalized_shape"]), 0)


def _batch_norm(node: Node, name: str, operand: Value) -> Iterable[int]:
    return _all_but(1, operand) if name == "input" and node.named.get("training") else ()


def _convolution(node: Node, name: str, operand: Value) -> Iterable[int]:
    """Groups are independent too, and a model with a filter for each sample has a group for each."""
    groups = node.named["groups"]
    is_image = name in ("input", "grad_output")
    if isinstance(groups, Size) and sizes.has_batch([groups.expr]):
        return _all_but(int(is_image), operand)
    return range(int(is_image), len(operand.shape))


def _attention(node: Node, name: str, operand: Value) -> Iterable[int]:
    return (-1,) if name in ("query", "attn_mask") and not node.named["is_causal"] else (-2, -1)


def _solve(node: Node, name: str, operand: Value) -> Iterable[int]:
    return (-1,) if len(operand.shape) < len(node.args[0].shape) else (-2, -1)


def _trilinear(node: Node, name: str, operand: Value) -> Iterable[int]:
    added = node.named[f"expand{name[1]}"]
    own = [dim for dim in range(len(operand.shape) + len(added)) if dim not in added]
    return [index for index, dim in enumerate(own) if dim in node.named["sumdim"]]


def _paired(node: Node, name: str, operand: Value) -> Iterable[int]:
    """Adds to ``dim`` the dimensions whose sizes differ, of which it reads only the first entries."""
    shapes = [value.shape for value in node.inputs]
    unequal = [dim for dim, column in enumerate(zip(*shapes, strict=False)) if len(set(column)) > 1]
    if (node.name, name) == ("gather", "index"):
        return [dim for dim in unequal if dim != node.named["dim"] % len(operand.shape)]
    return [node.named["dim"], *unequal]


def _indexed(node: Node, name: str, operand: Value) -> Iterable[int]:
    return [dim for _, dims in indices(node) for dim in dims]


def _index_put(node: Node, name: str, operand: Value) -> Iterable[int]:
    """Entries of the indices and of their values may go to any place, unless one mask selects them."""
    (first, covered), *others = indices(node)
    dims = list(_indexed(node, name, operand))
    if name == "values":
        end = len(operand.shape) - (len(node.args[0].shape) - 1 - dims[-1])
        rank = max(1 if is_mask(index) else len(index.shape) for index, _ in indices(node))
        return range(max(0, end - rank) if dims[-1] - dims[0] < len(dims) else 0, end)
    trailing = len(node.args[0].shape) - covered[-1] - 1
    if is_mask(first) and not others and all(n == 1 for n in node.args[2].shape[::-1][trailing:][:1]):
        return ()
    return dims if name == "self" else _all(node, name, operand)


def _as_strided(node: Node, name: str, operand: Value) -> Iterable[int]:
    """Windows of a contiguous tensor that stay within each entry of dimension 0 keep those apart."""
    arguments = [*node.named["size"], *node.named["stride"], node.named["storage_offset"] or 0]
    if operand.shape[:1] != node.results[0].shape[:1] or not operand.shape:
        return _all(node, name, operand)
    exprs = [getattr(each, "expr", each) for each in arguments]
    if sizes.depends_on_data(operand.shape) or not all(isinstance(each, int | str | tuple) for each in exprs):
        return _all(node, name, operand)
    exprs.append(sizes.product(operand.shape[1:]))
    large = dict.fromkeys(sizes.symbols(("add", *exprs)), 15 << 20)
    *numbers, offset, entry = (sizes.evaluate(each, large) for each in exprs)
    (_, *shape), (step, *strides) = numbers[: len(numbers) // 2], numbers[len(numbers) // 2 :]
    end = offset + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))
    return range(int(step == entry and end < entry), len(operand.shape))


_T = Trait
_DIM = _named("dim", "dims")
_VIEW = _T.COPY | _T.MOVE | _T.LINEAR | _T.FINITE
_PART = _T.MOVE | _T.LINEAR | _T.FINITE
_POOLS = "_adaptive_avg_pool{0}d adaptive_max_pool{0}d avg_pool{0}d max_pool{0}d_with_indices max_unpool{0}d"
_PADS = "reflection_pad{0}d replication_pad{0}d"

# A row's operators, the dimensions that they work along, and their traits.
_ROWS: list[tuple[str, Rule, Trait]] = [
    # Elementwise operators. Those with PyTorch's tag `pointwise` need a row only for further traits.
    ("_to_copy clone detach expand", _none, _T.ELEMENTWISE | _VIEW),
    ("neg", _none, _T.ELEMENTWISE | _T.LINEAR | _T.FINITE),
    ("add sub masked_fill where", _none, _T.ELEMENTWISE | _T.ADDITIVE | _T.FINITE),
    ("mul", _none, _T.ELEMENTWISE | _T.PRODUCT | _T.FINITE),
    ("lt", _none, _T.ELEMENTWISE | _T.STEP | _T.FINITE),
    (
        "eq ge gt le ne ceil floor floor_divide fmod frac heaviside logical_and logical_not logical_or "
        "logical_xor remainder round sgn sign signbit trunc angle atan2 log log10 log2 reciprocal rsqrt sqrt",
        _none,
        _T.ELEMENTWISE | _T.STEP,
    ),
    ("cos exp sigmoid softplus", _none, _T.ELEMENTWISE | _T.SHIFT),
    (
        "_add_relu _conj _neg_view _prelu_kernel complex copy fill hardswish log_sigmoid_forward "
        "polar rsub elu_backward hardshrink_backward hardsigmoid_backward hardswish_backward "
        "hardtanh_backward leaky_relu_backward log_sigmoid_backward mish_backward softplus_backward "
        "softshrink_backward",
        _none,
        _T.ELEMENTWISE,
    ),
    # New tensors and new shapes.
    ("empty empty_permuted empty_strided full ones scalar_tensor zeros", _none, _T.FILL),
    (
        "_functional_assert_async addr arange custom_gradient select_backward uniform view_as_real",
        _none,
        _T.NONE,
    ),
    ("permute reshape t transpose unsqueeze", _none, _VIEW),
    ("stack", _none, _T.MOVE | _T.ADDITIVE | _T.FINITE),
    ("view view_as_complex diag_embed", _last(1), _T.NONE),
    ("repeat", _repeat, _T.MOVE | _T.LINEAR | _T.SPLICE),
    ("cat", _DIM, _T.ALONG_DIM | _T.MOVE | _T.SPLICE | _T.ADDITIVE | _T.FINITE),
    (
        "slice split split_with_sizes unsafe_split unsafe_split_with_sizes",
        _DIM,
        _T.ALONG_DIM | _PART | _T.SPLICE | _T.CASES,
    ),
    ("select unbind", _DIM, _T.ALONG_DIM | _PART),
    ("flip roll", _DIM, _T.ALONG_DIM | _T.MOVE | _T.LINEAR),
    ("slice_scatter", _DIM, _T.SPLICE | _T.ADDITIVE),
    ("select_scatter", _by_argument(_DIM, src=_none), _T.ADDITIVE),
    ("slice_backward rot90", _DIM, _T.NONE),
    ("unfold", _named("dimension"), _PART | _T.CASES),
    ("diagonal diagonal_copy", _named("dim1", "dim2"), _PART | _T.CASES),
    ("diagonal_scatter", _by_argument(_named("dim1", "dim2"), src=_last(1)), _T.ADDITIVE | _T.CASES),
    ("as_strided", _as_strided, _T.CASES),
    ("tril triu", _last(2), _T.LINEAR),
    ("constant_pad_nd", _padding, _T.NONE),
    # Reductions and scans.
    ("cumsum mean sum", _DIM, _T.ALONG_DIM | _T.LINEAR),
    ("all any count_nonzero linalg_vector_norm norm", _DIM, _T.ALONG_DIM | _T.STEP),
    ("_log_softmax _safe_softmax _softmax logcumsumexp logsumexp", _DIM, _T.ALONG_DIM | _T.SHIFT),
    (
        "amax amin aminmax argmax argmin cummax cummin glu kthvalue linalg__powsum linalg_cross "
        "max median min mode nanmedian nansum sort topk "
        "_log_softmax_backward_data _softmax_backward_data",
        _DIM,
        _T.ALONG_DIM,
    ),
    ("cumprod prod std std_mean var var_mean", _DIM, _T.ALONG_DIM | _T.CASES),
    ("_fft_c2c _fft_c2r _fft_r2c", _DIM, _T.CASES),
    ("renorm", _renorm, _T.NONE),
    ("nonzero", _all, _T.STEP),
    # Indices.
    ("index _unsafe_index", _by_argument(_none, self=_indexed), _T.GATHER | _T.MOVE | _T.LINEAR),
    ("index_select", _by_argument(_none, self=_DIM), _T.GATHER | _T.MOVE | _T.LINEAR),
    ("gather", _paired, _T.GATHER | _T.PAIRED | _T.MOVE | _T.LINEAR),
    ("take", _by_argument(index=_none), _T.GATHER | _T.MOVE),
    ("embedding", _unless("scale_grad_by_freq", _by_argument(_none, weight=_at(0))), _T.GATHER | _T.MOVE),
    ("_embedding_bag _embedding_bag_forward_only", _all, _T.GATHER),
    ("index_put _unsafe_index_put", _index_put, _T.SCATTER | _T.ADDITIVE),
    ("index_add", _by_argument(_DIM, index=_all), _T.SCATTER | _T.ADDITIVE),
    ("index_copy index_fill index_reduce", _by_argument(_DIM, index=_all), _T.SCATTER),
    ("scatter scatter_add", _paired, _T.SCATTER | _T.PAIRED | _T.ADDITIVE),
    ("scatter_reduce", _paired, _T.SCATTER | _T.PAIRED),
    ("put", _all, _T.SCATTER),
    ("searchsorted", _by_argument(_last(1), self=_none), _T.STEP),
    ("bucketize isin", _by_argument(self=_none, elements=_none), _T.STEP),
    ("bincount histc masked_scatter repeat_interleave unique_consecutive unique_dim _unique2", _all, _T.NONE),
    # Products.
    ("mm bmm _int_mm", _by_argument(self=_at(-1), mat2=_at(-2)), _T.PRODUCT),
    ("mv dot vdot", _last(1), _T.PRODUCT),
    ("addmm", _by_argument(self=_none, mat1=_at(-1), mat2=_at(-2)), _T.SHIFT),
    ("baddbmm", _by_argument(self=_none, batch1=_at(-1), batch2=_at(-2)), _T.NONE),
    ("addmv", _by_argument(_last(1), self=_none), _T.NONE),
    ("_grouped_mm", _unless("offs", _by_argument(self=_at(-1), mat2=_at(-2))), _T.NONE),
    ("_trilinear", _trilinear, _T.NONE),
    ("_cdist_forward _euclidean_dist", _last(1), _T.NONE),
    ("convolution", _convolution, _T.PRODUCT),
    ("convolution_backward", _convolution, _T.NONE),
    ("conv_tbc", _by_argument(self=_at(0, 2)), _T.NONE),
    ("_scaled_dot_product_flash_attention_for_cpu", _attention, _T.NONE),
    ("row_kernel", _after(1), _T.SHIFT),
    ("rnn", _by_argument(input=_at(0, 2), state=_at(0, 2)), _T.NONE),
    ("linear_scan", _after(1), _T.NONE),
    ("selective_scan", _by_argument(_after(1), rate=_all), _T.NONE),
    # Normalization.
    ("native_layer_norm native_layer_norm_backward _fused_rms_norm", _layer_norm, _T.SHIFT),
    ("native_group_norm", _by_argument(input=_after(1)), _T.SHIFT),
    (
        "_native_batch_norm_legit _native_batch_norm_legit_functional _native_batch_norm_legit_no_training",
        _batch_norm,
        _T.SHIFT,
    ),
    ("_weight_norm_interface", _all, _T.NONE),
    # Images.
    (_PADS.format(1), _last(1), _T.NONE),
    (f"{_PADS} {_POOLS} fractional_max_pool2d col2im".format(2), _last(2), _T.NONE),
    (f"{_PADS} {_POOLS} im2col pixel_shuffle pixel_unshuffle".format(3), _last(3), _T.NONE),
    ("fractional_max_pool3d", _by_argument(_last(3), random_samples=_after(1)), _T.NONE),
    (
        "upsample_bicubic2d upsample_bilinear2d upsample_linear1d upsample_nearest1d upsample_nearest2d "
        "upsample_nearest3d upsample_trilinear3d _upsample_bicubic2d_aa _upsample_bilinear2d_aa "
        "_upsample_inter_area2d _upsample_lanczos2d_aa _upsample_nearest_exact1d _upsample_nearest_exact2d "
        "_upsample_nearest_exact3d",
        _after(2),
        _T.NONE,
    ),
    (
        "affine_grid_generator channel_shuffle grid_sampler_2d grid_sampler_3d native_channel_shuffle",
        _after(1),
        _T.NONE,
    ),
    # Losses.
    (
        "binary_cross_entropy binary_cross_entropy_with_logits huber_loss mse_loss smooth_l1_loss "
        "soft_margin_loss",
        _none,
        _T.LOSS | _T.ELEMENTWISE,
    ),
    ("nll_loss_forward multi_margin_loss", _by_argument(self=_at(-1), target=_none), _T.LOSS),
    ("nll_loss2d_forward", _by_argument(self=_at(1), target=_none), _T.LOSS),
    ("multilabel_margin_loss_forward", _last(1), _T.LOSS),
    # Batches of matrices.
    ("_linalg_solve_ex", _solve, _T.CASES),
    (
        "_cholesky_solve_helper _linalg_det _linalg_eigh _linalg_eigvals _linalg_slogdet _linalg_svd "
        "cholesky_inverse cholesky_solve geqrf linalg_cholesky_ex linalg_eig linalg_householder_product "
        "linalg_inv_ex linalg_lu linalg_lu_factor_ex linalg_lu_solve linalg_matrix_exp linalg_pinv linalg_qr "
        "linalg_solve_triangular lu_unpack triangular_solve",
        _by_argument(_last(2), tau=_last(1), pivots=_last(1), LU_pivots=_last(1), atol=_none, rtol=_none),
        _T.CASES,
    ),
]
_TABLE = {name: _OperatorFacts(rule, traits) for names, rule, traits in _ROWS for name in names.split()}
_POINTWISE = _OperatorFacts(_none, _T.ELEMENTWISE)
_UNKNOWN = _OperatorFacts(_all, _T.CASES | _T.UNCHECKED)


def _entry(op: Operator) -> _OperatorFacts:
    if (listed := _TABLE.get(operator_name(op))) is not None:
        return listed
    return _POINTWISE if torch.Tag.pointwise in getattr(op, "tags", ()) else _UNKNOWN


def is_known(op: Operator) -> bool:
    return _entry(op) is not _UNKNOWN


def has(op: Operator, traits: Trait) -> bool:
    """Returns whether the operator has any of these traits."""
    return bool(_entry(op).traits & traits)


def operands(node: Node) -> Iterator[tuple[Value, set[int]]]:
    """Yields each tensor among the arguments, with the dimensions that the node works along."""
    rule = _entry(node.op).rule
    for name, argument in node.named.items():
        for value in leaves(argument):
            if isinstance(value, Value) and value.shape:
                yield value, {dim % len(value.shape) for dim in rule(node, name, value)}


def works_along_batch(node: Node) -> bool:
    return any(sizes.has_batch(value.shape[dim] for dim in dims) for value, dims in operands(node))


def is_mask(index: Value) -> bool:
    return index.dtype in (torch.bool, torch.uint8)


def indices(node: Node) -> list[tuple[Value, range]]:
    """Lists a gather's or scatter's indices and masks, with the dimensions of argument 0 that they cover."""
    if not has(node.op, _T.GATHER | _T.SCATTER):
        return []
    named, rank = node.named, len(node.args[0].shape)
    if "dim" in named:
        dim = named["dim"] % max(rank, 1)
        return [(named["index"], range(dim, min(dim + 1, rank)))]
    if isinstance(node.args[1], Value):
        return [(node.args[1], range(1 if "weight" in named else rank))]
    found, dim = [], 0
    for index in node.args[1]:
        count = len(index.shape) if index is not None and is_mask(index) else 1
        found += [(index, range(dim, dim + count))] if index is not None else []
        dim += count
    return found
