"""Predicts an operator's results on the meta device, so that the script need not wait for them."""

import functools
from collections.abc import Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .. import _torch
from .._convert.ir.graph import bind, invoke, leaves, map_leaves
from .handle import DTYPE_NAMES, Handle, View

_MAX_PREDICTIONS = 1 << 14
_FUSED_OPTIMIZERS = ("_fused_adam", "_fused_sgd", "_fused_adagrad")
_RANDOM_FILLS = "bernoulli_ cauchy_ exponential_ geometric_ log_normal_ normal_ random_ uniform_"
_LISTWISE = ("_foreach_", "_amp_foreach_", *_FUSED_OPTIMIZERS)


class OperatorInfo:
    """What the schema and the name of an operator say."""

    def __init__(self, op: Any) -> None:
        schema, name = _torch.schema(op), _torch.opname(op)
        self.op, self.name = op, op.name()
        self.names = [each.name for each in schema.arguments]
        self._defaults = bind(op, [], {})
        self.written = [index for index, each in enumerate(schema.arguments) if _is_written(each)]
        # Batch normalization updates its statistics without saying so.
        self.statistics = [i for i, each in enumerate(self.names) if each in ("running_mean", "running_var")]
        if "backward" in name or "functional" in name or "no_training" in name:
            self.statistics = []
        aliases = {frozenset(schema.arguments[i].alias_info.before_set): i for i in self.written}  # type: ignore[union-attr]
        self.returned = [  # for each result, the argument that it is
            aliases.get(frozenset(each.alias_info.before_set)) if _is_written(each) else None  # type: ignore[union-attr]
            for each in schema.returns
        ]
        self.returns_list = [isinstance(each.type, torch.ListType) for each in schema.returns]
        self.returns_tensors = all("Tensor" in str(each.type) for each in schema.returns)
        computes = self.returns_tensors and bool(schema.returns or self.written)
        self.runs_on_workers = computes and op.namespace in ("aten", "millrace")
        self.is_listwise = name.startswith(_LISTWISE)
        self.is_fused_update = name.startswith(_FUSED_OPTIMIZERS) and name.endswith("_")
        self.changes_view = torch.Tag.inplace_view in op.tags or name in ("set_", "resize_", "resize_as_")
        self.is_random = torch.Tag.nondeterministic_seeded in op.tags
        self.is_random_fill = name in _RANDOM_FILLS.split()
        self.ignores_values = name.endswith("_like") or name.startswith("new_")
        self.is_copy = name in ("clone", "_to_copy")
        self.ignores_floats = name.endswith("_") or self.is_listwise or torch.Tag.pointwise in op.tags
        self.checked: dict[Hashable, bool] = {}  # whether a worker has confirmed a prediction, by dtypes

    def bind(self, args: Sequence[object], kwargs: Mapping[str, object]) -> list[Any]:
        values = [*args, *self._defaults[len(args) :]]
        for name, value in kwargs.items():
            values[self.names.index(name)] = value
        return values

    def draws(self, values: Sequence[object]) -> bool:
        """Whether this call draws random numbers. Attention without dropout must not use the generator."""
        if not self.is_random:
            return False
        named = dict(zip(self.names, values, strict=True))
        rate = named.get("dropout_p", named.get("dropout", named.get("p") if "train" in named else None))
        return rate != 0 and named.get("train", named.get("training")) is not False


def _is_written(argument: torch.Argument) -> bool:
    return argument.alias_info is not None and argument.alias_info.is_write


info_of = functools.cache(OperatorInfo)


class Predicted(NamedTuple):
    """A tensor among the results. ``operand`` is the index of the one whose memory it views, if any."""

    view: View
    operand: int | None


class Prediction(NamedTuple):
    """``results`` has a ``Predicted``, a list of those or a plain value for each that is no argument."""

    results: list[Any]
    tensors: list[Predicted | None]  # the same, flattened
    needs_no_values: bool


_predictions: dict[Hashable, Prediction | None] = {}


def predict(info: OperatorInfo, values: list[Any], tensors: Sequence[Tensor]) -> Prediction | None:
    """Returns None if the results depend on values, or if the call is wrong or changes an operand's shape."""
    key = (info, torch.get_default_dtype(), *(_key(value, info.ignores_floats) for value in values))
    if key not in _predictions:
        if len(_predictions) >= _MAX_PREDICTIONS:
            _predictions.clear()
        try:
            _predictions[key] = _predict(info, values, tensors)
        except Exception:  # the operator itself then raises PyTorch's error, if there is one
            _predictions[key] = None
    return _predictions[key]


def _key(value: object, ignores_floats: bool) -> object:
    if isinstance(value, Tensor):
        size = value.held.size if isinstance(value, Handle) else -1
        return value.dtype, value.shape, value.stride(), value.storage_offset(), size
    if isinstance(value, list | tuple):
        return tuple([_key(item, ignores_floats) for item in value])
    is_ignored = isinstance(value, torch.Generator) or (ignores_floats and isinstance(value, float))
    return type(value) if is_ignored else (type(value), value)


def on_meta(tensor: Tensor) -> Tensor:
    view = View.of(tensor)
    size = max(view.end, tensor.held.size if isinstance(tensor, Handle) else 0)
    flat = torch.empty(-(-size // view.dtype.itemsize), dtype=view.dtype, device="meta")
    return flat.as_strided(view.shape, view.strides, view.offset)


def _predict(info: OperatorInfo, values: list[Any], tensors: Sequence[Tensor]) -> Prediction | None:
    metas: list[Tensor] = []

    def argument(leaf: object) -> object:
        if isinstance(leaf, Tensor):
            metas.append(on_meta(leaf))
            return metas[-1]
        if isinstance(leaf, torch.device):
            return torch.device("meta")
        if isinstance(leaf, int) and not -(1 << 63) <= leaf < 1 << 63:  # no message can hold it
            raise OverflowError
        return None if isinstance(leaf, torch.Generator) else leaf

    arguments = map_leaves(values, argument)
    # Several fused optimizers have no kernel for the meta device.
    found: Any = None if info.is_fused_update else invoke(info.op, arguments)
    if list(map(View.of, metas)) != list(map(View.of, tensors)):
        return None
    operands = {_torch.storage_id(each): index for index, each in enumerate(metas)}

    def described(leaf: object) -> object:
        if not isinstance(leaf, Tensor):
            return leaf
        if leaf.layout != torch.strided or not leaf.is_meta:
            raise NotImplementedError
        if (operand := operands.get(_torch.storage_id(leaf))) is None:
            if leaf.dtype not in DTYPE_NAMES:
                raise NotImplementedError
            return Predicted(View.of(torch.empty_like(leaf)), None)
        if leaf.is_conj() or leaf.is_neg():
            raise NotImplementedError
        return Predicted(View.of(leaf), operand)

    returned = zip([found] if len(info.returned) == 1 else found or (), info.returned, strict=True)
    results = [map_leaves(result, described) for result, argument in returned if argument is None]
    flat = [leaf for result in results for leaf in (result if isinstance(result, list) else [result])]
    predicted = [leaf if isinstance(leaf, Predicted) else None for leaf in flat]
    is_viewed = bool(results) and all(each is None or each.operand is not None for each in predicted)
    return Prediction(results, predicted, is_viewed and not info.written)


def tensors_in(values: Sequence[object]) -> list[Tensor]:
    tensors = []
    for value in values:
        if isinstance(value, Tensor):
            tensors.append(value)
        elif isinstance(value, list | tuple) and value and not isinstance(value[0], int):
            is_flat = isinstance(value[0], Tensor)
            tensors += [leaf for leaf in (value if is_flat else leaves(value)) if isinstance(leaf, Tensor)]
    return tensors
