"""``millrace.load_pretrained``: Transformers' ``from_pretrained``, except for the step that reads weights.

Transformers maps a stored tensor that the model can use as it is. It reads into memory every tensor that it
casts, stacks, splits or permutes. Here those become unread weights. All other steps remain Transformers' own.
"""

import contextlib
import importlib
import os
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from ._convert.module import threads
from ._convert.weights import converters, formats, weight_names
from ._convert.weights.stored import StoredTensor
from ._convert.weights.unread import UnreadTensor
from ._errors import Error, invalid

_LOAD_WEIGHTS = "_load_pretrained_model"
_PLACE = "millrace.parallelize places the weights"
_REFUSED_OPTIONS = {
    "device_map": _PLACE,
    "distributed_config": _PLACE,
    "tp_plan": _PLACE,
    "quantization_config": "pass quantize= to Millrace instead",
    "state_dict": "the weights come from files",
}


def load_pretrained(name_or_folder: str | os.PathLike[str], model_class: Any, /, **options: Any) -> Any:
    """Returns the model of ``model_class.from_pretrained(name_or_folder, **options)``, with unread weights.

    Weights that the files hold in the model's own form are mapped. Those that need another dtype, or that
    Transformers stacks or splits, are converted one at a time when they are first used, into temporary files
    in the cache folder. So the model may be larger than memory. Its files must not change while it is in use.

    Args:
        name_or_folder: A model's name on the Hugging Face Hub, or a folder from ``save_pretrained``.
        model_class: A class of Transformers, such as ``AutoModelForCausalLM``.
        **options: Those of ``from_pretrained``, such as ``dtype``, ``revision`` and ``num_labels``, except
            ``device_map``, ``quantization_config`` and others that place or replace the weights.

    Raises:
        millrace.Error: A weight file is damaged, does not fit the model, or has an unsupported format.
    """
    if not isinstance(name_or_folder, str | os.PathLike) or not hasattr(model_class, "from_pretrained"):
        raise invalid("expected a name or folder, and then a class such as transformers.AutoModelForCausalLM")
    for option, reason in _REFUSED_OPTIONS.items():
        if options.get(option) is not None:
            raise invalid(f"load_pretrained takes no {option}: {reason}")
    modeling = importlib.import_module("transformers.modeling_utils")
    if not hasattr(modeling, "LoadStateDictConfig"):
        raise Error("load_pretrained needs a later release of Transformers; upgrade it", code="unsupported")
    loader = _Loader(modeling, os.fspath(name_or_folder), options.get("gguf_file"))
    with (
        threads.one_at_a_time(),
        threads.replaced(modeling, "get_hf_quantizer", loader.choose_reader),
        threads.replaced(modeling, "load_state_dict", loader.describe_file),
        _replaced_static_method(modeling.PreTrainedModel, _LOAD_WEIGHTS, loader.load_weights),
    ):
        return model_class.from_pretrained(name_or_folder, **options)


@contextlib.contextmanager
def _replaced_static_method(owner: type, name: str, function: Callable[..., object]) -> Iterator[None]:
    original, holder = vars(owner)[name], SimpleNamespace(function=getattr(owner, name))
    with threads.replaced(holder, "function", function):
        setattr(owner, name, staticmethod(holder.function))
        try:
            yield
        finally:
            setattr(owner, name, original)


class _Loader:
    """Its public methods take the place of Transformers' functions during one ``from_pretrained``."""

    def __init__(self, modeling: Any, name: str, gguf_file: str | None) -> None:
        self._modeling, self._name = modeling, name
        self._load_adapters = getattr(modeling.PreTrainedModel, _LOAD_WEIGHTS)
        self._load_file = modeling.load_state_dict
        self._read = formats.reader_for(formats.GGUF if gguf_file or formats.is_gguf(name) else None, name)

    def choose_reader(
        self, config: Any, _: object, device_map: object, *rest: object, **named: object
    ) -> Any:
        """Keeps Transformers from replacing the layers of a quantized model with another library's."""
        for each in (config, config.get_text_config(decoder=True)):
            if found := getattr(each, "quantization_config", None):
                self._read = formats.reader_for(
                    found if isinstance(found, dict) else found.to_dict(), self._name
                )
        return None, config, device_map

    def describe_file(self, file: str, map_location: object = "cpu", **options: object) -> Any:
        """Transformers asks for the tensors on the meta device if the configuration names no dtype."""
        if map_location != "meta":
            return self._load_file(file, map_location, **options)
        return {key: each.placeholder() for key, each in self._read([os.fspath(file)]).items()}

    def load_weights(self, *args: Any, **kwargs: Any) -> Any:
        """Gives the model its weights. Returns Transformers' report, and no index of offloaded weights."""
        if "expected_keys" in kwargs:  # from ``load_adapter``
            return self._load_adapters(*args, **kwargs)
        model, _, files, settings = args
        stored = self._read([os.fspath(each) for each in files])
        _check_index(stored, (settings.sharded_metadata or {}).get("weight_map", {}), files)
        found, state = (
            weight_names.match(model, stored, settings.weight_mapping),
            model.state_dict(keep_vars=True),
        )
        report = self._modeling.LoadStateDictInfo(
            missing_keys=set(state),
            unexpected_keys=set(found.unused),
            mismatched_keys=set(),
            error_msgs=[],
            conversion_errors={},
            skipped_pp_keys=set(),
        )
        for name, source in found.sources.items():
            if not settings.ignore_mismatched_sizes:
                weight_names.check_shape(name, state[name], source, "pass ignore_mismatched_sizes=True")
            weight_names.check_dtype(name, state[name], source)
            weight = _weight(
                source, state[name], _planned_dtype(name, settings.dtype_plan) or state[name].dtype
            )
            converters.library().set_param_for_module(model, name, weight, report, None)
        setattr(model, converters.USED_RULES, found.rules)
        return report, None


def _check_index(stored: dict[str, StoredTensor], index: dict[str, str], files: list[str]) -> None:
    """Raises if the shards lack a tensor of their index, which Transformers would initialize at random."""
    present = {key for each in stored.values() for key in each.keys}
    for key, shard in index.items():
        if key not in present:
            raise Error(
                f"the index lists '{key}', which this shard lacks; download or save the weights again",
                code="bad-file",
                file=next((str(each) for each in files if str(each).endswith(shard)), shard),
            )


def _planned_dtype(name: str, plan: dict[str, torch.dtype] | None) -> torch.dtype | None:
    """Returns the dtype of a weight that the architecture keeps in float32, and None for any other."""
    if not plan:
        return None
    pattern, globs, _ = converters.library().build_glob_alternation(list(plan))
    return plan[globs[found.lastgroup]] if (found := pattern.search(name)) else None


def _weight(source: StoredTensor, placeholder: Tensor, dtype: torch.dtype) -> Tensor:
    if (ready := source.as_weight(dtype)) is not None:
        return ready
    is_matrix = isinstance(placeholder, torch.nn.Parameter) and len(source.shape) > 1 and source.shape.numel()
    return UnreadTensor.of(source, dtype) if is_matrix else source.read(dtype)
