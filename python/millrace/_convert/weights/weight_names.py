"""The key matcher: says which stored tensors make each tensor of a model, and the reverse for saving."""

import functools
import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import NamedTuple

import torch
from torch import Tensor

from ..._errors import Error
from ..._quantized import QuantizedTensor
from ..ir.graph import torch_name
from ..module.state import uncompiled, uncompiled_name
from . import converters
from .formats import DEFAULT_ADAPTER
from .stored import StoredTensor

_PEFT_PREFIX = "base_model.model."
_PEFT_WRAPPERS = re.compile(r"(?<=\.)((token_adapter\.)?base_layer|original_module|modules_to_save\.[^.]+)\.")


class Match(NamedTuple):
    """``sources`` has the keys of the state dict for which the files have values, of whatever shape."""

    sources: dict[str, StoredTensor]
    unused: list[str]  # stored tensors for which the model has no place, unless Transformers expects them
    rules: converters.Rules  # those of Transformers that applied


def is_pretrained(module: torch.nn.Module) -> bool:
    """Returns whether it is from Transformers. Asks the class, because peft's wrappers forward attributes."""
    return hasattr(type(module), "base_model_prefix")


def uses_peft(module: torch.nn.Module) -> bool:
    """Whether it has adapters from peft, through ``get_peft_model`` or Transformers' ``add_adapter``."""
    return bool(getattr(module, "peft_config", None)) and hasattr(module, "save_pretrained")


def adapter_names(model: torch.nn.Module) -> set[str]:
    return {name for each in model.modules() if uses_peft(each) for name in getattr(each, "peft_config", ())}


def is_adapter_key(key: str, adapters: set[str]) -> bool:
    """Whether a key of the state dict belongs to an adapter. peft keeps those under the adapter's name."""
    return not adapters.isdisjoint(key.split("."))


def published_base(model: torch.nn.Module) -> torch.nn.Module | None:
    """Returns the Transformers model that this is, apart from the wrappers of peft and ``torch.compile``."""
    model = uncompiled(model)
    if uses_peft(model) and (unwrap := getattr(type(model), "get_base_model", None)):
        model = uncompiled(unwrap(model))
    return model if is_pretrained(model) else None


def tied_keys(model: torch.nn.Module) -> list[tuple[Tensor, list[str]]]:
    """Returns each tensor of the state dict with all its keys."""
    state, keys = _tensors_of(model), defaultdict(list)
    for key, tensor in state.items():
        keys[id(tensor)].append(key)
    return [(state[each[0]], each) for each in keys.values()]


def _tensors_of(model: torch.nn.Module) -> dict[str, Tensor]:
    return {key: each for key, each in model.state_dict(keep_vars=True).items() if isinstance(each, Tensor)}


def _unwrapped(key: str) -> str:
    return _PEFT_WRAPPERS.sub("", uncompiled_name(key).removeprefix(_PEFT_PREFIX))


class _Base:
    """The outermost Transformers model inside a module. ``names`` has its own name for each of its keys.

    ``outside`` has the keys under which files may hold the module's other tensors.
    """

    def __init__(self, model: torch.nn.Module, state: Mapping[str, Tensor]) -> None:
        found = ((path, module) for path, module in model.named_modules() if is_pretrained(module))
        first: tuple[str, torch.nn.Module] = next(found, ("", model))
        path, self.module = first
        self.prefix = f"{path}." if path else ""
        inside = [key for key in state if key.startswith(self.prefix)]
        self.names = {key: _unwrapped(key.removeprefix(self.prefix)) for key in inside}
        self.tensors = {name: state[key] for key, name in self.names.items()}
        others = state.keys() - self.names.keys()
        self.outside = {name for key in others for name in (key, uncompiled_name(key), _unwrapped(key))}

    def load(
        self, stored: Mapping[str, StoredTensor], rules: converters.Rules | None
    ) -> converters.MatchedSources:
        """Reads the files as this model's or as the outer module's, whichever fits more tensors."""
        if not converters.has_rules(self.module):
            return converters.MatchedSources({}, {}, [])
        read = functools.partial(converters.to_module, self.module, self.tensors, rules=rules)
        bare, outer = read(stored), _unwrapped(self.prefix)
        if not outer:
            return bare
        free = {key: each for key, each in stored.items() if key not in self.outside}
        wrapped = read({key.removeprefix(outer): each for key, each in free.items() if key.startswith(outer)})
        # Keys that name a tensor of the outer module exactly are no sign of this model's own files.
        inexact = free.keys() - {outer + name for name in self.tensors}
        fits_inexact = any(not inexact.isdisjoint(each.keys) for each in bare.sources.values())
        return bare if fits_inexact and len(bare.sources) > len(wrapped.sources) else wrapped

    def worth_reporting(self, unused: Sequence[str]) -> list[str]:
        """Leaves out the keys that Transformers ignores, such as the buffers of its earlier releases."""
        keys = SimpleNamespace(missing_keys=set(), unexpected_keys=set(unused))
        if converters.has_rules(self.module):
            getattr(self.module, "_adjust_missing_and_unexpected_keys", id)(keys)
        return [key for key in unused if key in keys.unexpected_keys]


def match(
    model: torch.nn.Module,
    stored: Mapping[str, StoredTensor],
    rules: converters.Rules | None = None,
    may_be_state_dict: bool = False,
) -> Match:
    """Finds the model's tensors among the stored ones, as Transformers and peft would. It reads none.

    ``rules`` replace the architecture's. With ``may_be_state_dict``, files that have every key of the model
    are taken as they are, because some rules change a tensor and keep its key.
    """
    state, adapters = _tensors_of(model), adapter_names(model)
    base = _Base(model, state)
    is_state_dict = may_be_state_dict and all(uncompiled_name(key) in stored for key in state)
    loaded = converters.MatchedSources({}, {}, []) if is_state_dict else base.load(stored, rules)
    taken = {key for each in loaded.sources.values() for key in each.keys}
    rest = {key: each for key, each in stored.items() if key in base.outside or taken.isdisjoint(each.keys)}
    subfolders = _subfolders(adapters, stored)
    prefix = getattr(base.module, "base_model_prefix", "")

    def candidates(key: str) -> Iterator[StoredTensor | None]:
        yield rest.get(key)
        yield rest.get(uncompiled_name(key))
        if is_adapter_key(key, adapters):
            yield rest.get(_saved_by_peft(key, subfolders))
        yield loaded.sources.get(base.names.get(key, ""))
        name = _unwrapped(key)
        yield rest.get(name)
        for other in (name.removeprefix(f"{prefix}."), f"{prefix}.{name}"):
            yield None if other in base.outside else rest.get(other)

    sources = {key: each for key in state if (each := next(filter(None, candidates(key)), None))}
    used = {key for each in sources.values() for key in each.keys}
    unused = [loaded.unexpected.get(key, key) for key, each in stored.items() if used.isdisjoint(each.keys)]
    return Match(sources, base.worth_reporting(unused), loaded.rules)


def _subfolders(adapters: set[str], keys: Collection[str]) -> dict[str, str]:
    """Returns the subfolder of each adapter's file. The top one serves the default adapter, or a sole one."""
    subfolders = {name: "" if name == DEFAULT_ADAPTER else f"{name}/" for name in adapters}
    if len(adapters) == 1 and not any(key.startswith(tuple(subfolders.values())) for key in keys):
        return dict.fromkeys(adapters, "")
    return subfolders


def _saved_by_peft(key: str, subfolders: Mapping[str, str]) -> str:
    """Returns the key that ``formats.open_files`` gives to an adapter's tensor."""
    adapter = next(part for part in reversed(key.split(".")) if part in subfolders)
    parts = (part for part in _unwrapped(key).split(".") if part != adapter)
    return subfolders[adapter] + _PEFT_PREFIX + ".".join(parts)


def publish(
    model: torch.nn.Module, stored: Mapping[str, StoredTensor], rules: converters.Rules | None = None
) -> dict[str, StoredTensor]:
    """Turns a stored state dict into what ``save_pretrained`` of the model's ``published_base`` writes.

    It leaves out quantized weights, as exports do.
    """
    state, adapters = _tensors_of(model), adapter_names(model)
    base = _Base(model, state)
    keys = {name: key for key, name in base.names.items() if not is_adapter_key(key, adapters)}
    tensors = {name: state[key] for name, key in keys.items()}
    own = {
        n: stored[uncompiled_name(key)]
        for n, key in keys.items()
        if not isinstance(state[key], QuantizedTensor)
    }
    for copy, original in getattr(base.module, "all_tied_weights_keys", {}).items():
        if original in own and tensors.get(copy) is tensors[original]:
            del own[copy]
    for name in getattr(base.module, "_keys_to_ignore_on_save", None) or ():
        own.pop(name, None)
    return (
        converters.to_published(base.module, tensors, own, rules)
        if converters.has_rules(base.module)
        else own
    )


def check_shape(name: str, tensor: Tensor, source: StoredTensor, advice: str) -> None:
    if source.shape != tensor.shape:
        sizes = f"'{name}' has the shape {list(tensor.shape)}, but {source.label} has {list(source.shape)}"
        message = f"{sizes} in the files; check the model's configuration, or {advice}"
        raise Error(message, code="bad-file", file=source.file)


def check_dtype(name: str, tensor: Tensor, source: StoredTensor) -> None:
    """Raises if a parameter would get integers in place of floating-point values, or the reverse."""
    if (
        isinstance(tensor, torch.nn.Parameter)
        and source.dtype.is_floating_point != tensor.is_floating_point()
    ):
        kinds = f"'{name}' is {torch_name(tensor.dtype)}, but {source.label} is {torch_name(source.dtype)}"
        raise Error(
            f"{kinds} in the files; use weights that are not quantized", code="bad-file", file=source.file
        )


def listed(names: Sequence[str], shown: int = 6, quote: str = "'") -> str:
    more = f" and {len(names) - shown} more" if len(names) > shown else ""
    return ", ".join(f"{quote}{name}{quote}" for name in names[:shown]) + more
