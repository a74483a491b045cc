"""Applies Transformers' own conversion rules to stored tensors, without reading them.

The rules rename keys, and stack, split or permute tensors. They run here on the meta device, which shows how
each result is made. One that only joins or views stored tensors is later copied piece by piece. For any
other, its rule runs again on the values.
"""

import copy
import importlib.util
import itertools
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from ... import _torch
from ..._errors import Error
from .stored import Codes, StoredTensor

Rules = list[Any]  # Transformers' WeightRenaming and WeightConverter objects

OLDEST_TRANSFORMERS = "5.15"
USED_RULES = "_weight_conversions"  # the attribute in which a model keeps the rules that loaded it


class MatchedSources(NamedTuple):
    sources: dict[str, StoredTensor]  # by the model's names
    unexpected: dict[str, str]  # the keys for which the model has no place, and their new names
    rules: Rules  # those that matched a key


def has_rules(model: torch.nn.Module) -> bool:
    """Whether the model is from a release of Transformers that has conversion rules."""
    is_recent = "transformers.conversion_mapping" in sys.modules
    return is_recent and isinstance(model, sys.modules["transformers"].PreTrainedModel)


def _rules_of(model: torch.nn.Module, with_legacy: bool) -> Rules:
    mapping = sys.modules["transformers.conversion_mapping"]
    return list(mapping.get_model_conversion_mapping(model, add_legacy=with_legacy))


def require_library(feature: str) -> None:
    """Raises if the installed Transformers lacks the kinds of rules that this module applies."""
    name = "transformers.core_model_loading"
    if not (importlib.util.find_spec(name) and hasattr(library(), "PrefixChange")):
        raise Error(
            f"{feature} needs Transformers {OLDEST_TRANSFORMERS} or later, but "
            f"{sys.modules['transformers'].__version__} is installed; run `pip install -U transformers`",
            code="unsupported",
        )


def library() -> Any:
    return importlib.import_module("transformers.core_model_loading")


def to_module(
    model: torch.nn.Module,
    tensors: Mapping[str, Tensor],
    stored: Mapping[str, StoredTensor],
    rules: Rules | None = None,
) -> MatchedSources:
    """Converts stored tensors as ``from_pretrained`` does. ``tensors`` is the model's state dict."""
    require_library("loading weights into a model of Transformers")
    rules = _rules_of(model, with_legacy=True) if rules is None else rules
    groups, rename, prefix = (
        _ConverterCalls(model, tensors, rules),
        library().rename_source_key,
        model.base_model_prefix,
    )
    sources, unexpected = dict[str, StoredTensor](), {}
    for key in sorted(stored, key=library().dot_natural_key):
        name, pattern = rename(key, groups.renamings, groups.converters, prefix, tensors)
        if name not in tensors and key in tensors:
            name, pattern = rename(key, [], [], prefix, tensors)
        if name not in tensors:
            unexpected[key] = name
        elif pattern is None:
            sources.setdefault(name, stored[key])
        else:
            groups.add(name, pattern, stored[key])
    return MatchedSources(sources | groups.results(), unexpected, [rule for rule in rules if rule.was_used()])


def to_published(
    model: torch.nn.Module,
    tensors: Mapping[str, Tensor],
    stored: Mapping[str, StoredTensor],
    rules: Rules | None = None,
) -> dict[str, StoredTensor]:
    """Converts tensors under the model's names as ``save_pretrained`` does, by reverting ``rules``.

    Without any, it reverts those that loaded the model, or else the architecture's.
    """
    rules = rules or getattr(model, USED_RULES, None)
    if rules is None:  # only loading tells whether the files have a prefix
        require_library("exporting a model that from_pretrained has not loaded")
        defaults = _rules_of(model, with_legacy=False)
        rules = [rule for rule in defaults if not isinstance(rule, library().PrefixChange)]
    groups = _ConverterCalls(model, tensors, [rule.reverse_transform() for rule in reversed(rules)])
    rename, published = library().rename_source_key, {}
    for key in sorted(stored, key=library().dot_natural_key):
        name, pattern = rename(key, [], groups.converters)
        if pattern is None:
            published[rename(key, groups.renamings, [])[0]] = stored[key]
        else:
            groups.add(name, pattern, stored[key])
    return published | {rename(key, groups.renamings, [])[0]: each for key, each in groups.results().items()}


class _ConverterCalls:
    """Collects the stored tensors that each application of a converter needs."""

    def __init__(self, model: torch.nn.Module, tensors: Mapping[str, Tensor], rules: Rules) -> None:
        self.renamings = [rule for rule in rules if isinstance(rule, library().WeightRenaming)]
        self.converters = [rule for rule in rules if isinstance(rule, library().WeightConverter)]
        self._by_pattern = {pattern: rule for rule in self.converters for pattern in rule.source_patterns}
        # Converters ask for parameters by names that peft's wrappers have changed in the model itself.
        self._model = SimpleNamespace(config=model.config, get_parameter=tensors.__getitem__)
        self._groups: dict[str, _ConverterCall] = {}

    def add(self, name: str, pattern: str, part: StoredTensor) -> None:
        group = self._groups.setdefault(
            name, _ConverterCall(self._by_pattern[pattern], name, self._model, [])
        )
        group.parts.append((pattern, part))

    def results(self) -> dict[str, StoredTensor]:
        return {name: each for group in self._groups.values() for name, each in group.results().items()}


class _ConverterCall(NamedTuple):
    """A converter with its inputs, each beside the pattern that it matched. ``name`` is its first result."""

    converter: Any
    name: str
    model: SimpleNamespace
    parts: list[tuple[str, StoredTensor]]

    def run(self, load: Callable[[StoredTensor], Tensor]) -> dict[str, Tensor]:
        converter = copy.deepcopy(self.converter)
        for pattern, part in self.parts:
            converter.add_tensor(self.name, part.keys[0], pattern, load(part))
        results = converter.convert(self.name, model=self.model, config=self.model.config)
        return {name: each[0] if isinstance(each, list) else each for name, each in results.items()}

    def results(self) -> dict[str, StoredTensor]:
        trace = _JoinRecorder()
        try:
            with trace:
                results = self.run(trace.placeholder_for)
        except Exception:  # perhaps only because it needs a copy that the trace leaves out
            trace, results = _JoinRecorder(), self._placeholders()
        return {
            name: trace.source_of(each) or _ConverterResult(self, name, each)
            for name, each in results.items()
        }

    def _placeholders(self) -> dict[str, Tensor]:
        try:
            return self.run(StoredTensor.placeholder)
        except Exception as error:
            counts = Counter((pattern, part.shape) for pattern, part in self.parts)
            _, odd = min(self.parts, key=lambda each: counts[each[0], each[1].shape])
            raise Error(
                f"cannot make '{self.name}' from {len(self.parts)} stored tensors, among them {odd.label} of "
                f"the shape {list(odd.shape)} ({error}); a tensor is missing or belongs to another model",
                code="bad-file",
                file=odd.file,
            ) from error


class _JoinRecorder(TorchFunctionMode):
    """Records how a converter joins placeholders, and keeps its views from becoming copies."""

    def __init__(self) -> None:
        super().__init__()
        self._inputs: dict[int, tuple[Tensor, StoredTensor]] = {}  # by storage
        self._joins: dict[int, tuple[Tensor, Sequence[Tensor], int]] = {}  # result, operands, dimension

    def placeholder_for(self, part: StoredTensor) -> Tensor:
        placeholder = part.placeholder()
        self._inputs[_torch.storage_id(placeholder)] = placeholder, part
        return placeholder

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.contiguous:
            return args[0]
        result = func(*args, **(kwargs or {}))
        if func in (torch.stack, torch.cat):
            dim = args[1] if len(args) > 1 else (kwargs or {}).get("dim", 0)
            self._joins[id(result)] = result, list(args[0]), dim
        return result

    def source_of(self, result: Tensor) -> StoredTensor | None:
        """Returns None unless the result consists of stored tensors and views of them."""
        if _torch.version(result):  # the converter has written into it
            return None
        if id(result) in self._joins:
            _, operands, dim = self._joins[id(result)]
            parts = [part for part in map(self.source_of, operands) if part is not None]
            return Joined(parts, dim, result) if len(parts) == len(operands) else None
        placeholder, part = self._inputs.get(_torch.storage_id(result), (None, None))
        if part is None or part.dtype != result.dtype:
            return None
        return part if result is placeholder else part.viewed_as(result)


class Joined(StoredTensor):
    """Parts that are stacked or concatenated along ``dim``, as the experts of a layer are."""

    def __init__(self, parts: Sequence[StoredTensor], dim: int, result: Tensor) -> None:
        keys = dict.fromkeys(key for part in parts for key in part.keys)
        super().__init__(parts[0].file, list(keys), result.shape, result.dtype)
        self.parts, self.dim = parts, dim

    def copy_to(self, destination: Tensor) -> None:
        if len(self.parts[0].shape) < len(self.shape):
            places = destination.unbind(self.dim)
        else:
            places = destination.split_with_sizes([part.shape[self.dim] for part in self.parts], self.dim)
        for part, place in zip(self.parts, places, strict=True):
            part.copy_to(place)

    def codes(self) -> Codes | None:
        """Joins whole matrices or whole rows, because the elements of a row share their scales."""
        parts = [codes for part in self.parts if (codes := part.codes()) is not None]
        if len(parts) < len(self.parts) or len({(each.format, each.rounded_to) for each in parts}) > 1:
            return None
        rank, stacks = len(self.shape), [each.matrices for each in parts]
        if self.dim % rank == 0 and rank > 2:
            matrices = list(itertools.chain(*stacks))
        elif self.dim % rank == rank - 2 and len(self.parts[0].shape) == rank:
            matrices = [itertools.chain(*rows) for rows in zip(*stacks, strict=True)]
        else:
            return None
        return Codes(parts[0].format, parts[0].rounded_to, matrices)


class _ConverterResult(StoredTensor):
    def __init__(self, group: _ConverterCall, name: str, result: Tensor) -> None:
        parts = [part for _, part in group.parts]
        super().__init__(
            parts[0].file, [key for each in parts for key in each.keys], result.shape, result.dtype
        )
        self._group, self._name = group, name

    def copy_to(self, destination: Tensor) -> None:
        destination.copy_(self._group.run(lambda part: part.read(destination.dtype))[self._name])
