"""Finds the tensors of a model on the meta device in its weight files."""

import re
import sys
import warnings
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

import torch
from torch import Tensor

from ... import _torch
from ..._errors import Error
from ..ir.graph import torch_name

_PEFT_WRAPPERS = re.compile(
    r"^base_model\.model\.|(?<=\.)(base_layer|original_module|modules_to_save\.\w+)\."
)
_NEW_VALUES = (
    'give a new module real values before you create the optimizer, with module.to_empty(device="cpu") and '
    "module.reset_parameters()"
)


def match(model: torch.nn.Module, stored: Mapping[str, Tensor], path: str) -> dict[str, str]:
    """Maps each name in the state dict whose tensor comes from the files to its key there."""
    owner = next((module for module in model.modules() if is_pretrained(module)), None)
    prefix = getattr(owner, "base_model_prefix", "")
    keys = _renamed(owner, stored)
    aliases = defaultdict(list)
    state = model.state_dict(keep_vars=True)
    for name, tensor in state.items():
        if isinstance(tensor, Tensor):
            aliases[id(tensor)].append(name)
    matched, missing, unused = {}, [], dict.fromkeys(stored)
    for names in aliases.values():
        options = ([keys[key] for key in _spellings(name, prefix) if key in keys] for name in names)
        found = list(dict.fromkeys(option[0] for option in options if option))
        if not found and state[names[0]].is_meta:
            missing.append(names[0])
        elif found and (state[names[0]].is_meta or _is_placeholder_buffer(model, names[0])):
            _check_fits(names[0], state[names[0]], {key: stored[key] for key in found}, path)
            matched[names[0]] = found[0]
        for key in found:
            unused.pop(key, None)
    patterns = getattr(owner, "_keys_to_ignore_on_load_unexpected", None) or ()
    extra = [key for key in unused if not any(re.search(pattern, key) for pattern in patterns)]
    if missing:
        others = f" (they have {_listed(extra)}, which the model lacks)" if extra else ""
        raise _bad_file(f"the files have no values for {_listed(missing)}{others}; {_NEW_VALUES}", path)
    if extra:
        warnings.warn(f"{path}: the model has no place for {_listed(extra)}", stacklevel=4)
    return matched


def is_pretrained(module: torch.nn.Module) -> bool:
    """Returns whether it is from Transformers. Asks the class, because peft's wrappers forward attributes."""
    return hasattr(type(module), "base_model_prefix")


def uses_peft(module: torch.nn.Module) -> bool:
    """Whether it has adapters from peft, through ``get_peft_model`` or Transformers' ``add_adapter``."""
    return bool(getattr(module, "peft_config", None)) and hasattr(module, "save_pretrained")


def _renamed(owner: torch.nn.Module | None, keys: Iterable[str]) -> dict[str, str]:
    """Renames the keys as Transformers does on loading, and leaves out those whose values it rewrites."""
    library = sys.modules.get("transformers.conversion_mapping")
    if library is None or not isinstance(owner, sys.modules["transformers"].PreTrainedModel):
        return {key: key for key in keys}
    rules = library.get_model_conversion_mapping(owner)
    renamings = [rule for rule in rules if isinstance(rule, library.WeightRenaming)]
    rewritings = [rule for rule in rules if not isinstance(rule, library.WeightRenaming)]
    result = {}
    for key in keys:
        name = key
        for rule in renamings:
            name, _ = rule.rename_source_key(name)
        if all(rule.rename_source_key(name)[1] is None for rule in rewritings):
            result[name] = key
            result.setdefault(key, key)
    return result


def _spellings(name: str, prefix: str) -> Iterator[str]:
    yield name
    name = _PEFT_WRAPPERS.sub("", name)
    yield name
    if prefix:
        yield name.removeprefix(f"{prefix}.")
        yield f"{prefix}.{name}"


def _is_placeholder_buffer(model: torch.nn.Module, name: str) -> bool:
    """Returns whether the files replace this CPU buffer, as after Accelerate's ``init_empty_weights``."""
    path, _, leaf = name.rpartition(".")
    module = model.get_submodule(path)
    parameters = list(module.parameters())
    return leaf in _torch.buffers(module) and (not parameters or any(each.is_meta for each in parameters))


def _check_fits(name: str, tensor: Tensor, found: Mapping[str, Tensor], path: str) -> None:
    first = next(iter(found.values()))
    for key, value in found.items():
        if value.shape != tensor.shape:
            sizes = f"'{name}' has the shape {list(tensor.shape)}, but '{key}' has {list(value.shape)}"
            raise _bad_file(f"{sizes} in the files; check the model's configuration, or {_NEW_VALUES}", path)
        if value.is_floating_point() != tensor.is_floating_point():
            kinds = f"'{name}' is {torch_name(tensor.dtype)}, but '{key}' is {torch_name(value.dtype)}"
            raise _bad_file(f"{kinds} in the files; use weights that are not quantized", path)
        if value is not first and not torch.equal(_start(value), _start(first)):
            raise _bad_file(
                f"the model ties {_listed(list(found))}, which differ in the files; untie them", path
            )


def _start(tensor: Tensor) -> Tensor:
    return tensor.reshape(-1)[:1024].double()


def _listed(names: list[str], shown: int = 6) -> str:
    more = f" and {len(names) - shown} more" if len(names) > shown else ""
    return ", ".join(f"'{name}'" for name in names[:shown]) + more


def _bad_file(message: str, path: str) -> Error:
    return Error(message, code="bad-file", file=path, key="weights")
