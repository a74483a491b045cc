"""``millrace.load_pretrained``: Transformers' ``from_pretrained``, except for the step that reads weights.

Transformers maps a stored tensor that the model can use as it is. It reads into memory every tensor that it
casts, stacks, splits or permutes. Here those become unread weights. All other steps remain Transformers' own.
Quantized weights keep their codes, in the architecture's ordinary layers.
"""

import contextlib
import functools
import importlib
import inspect
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from .._convert.module import threads
from .._convert.weights import converters, formats, gguf_config, scaled, weight_names
from .._convert.weights.gguf_file import GgufFiles, parts_of
from .._convert.weights.stored import QuantizedInFile, StoredTensor
from .._convert.weights.unread import UnreadTensor
from .._errors import Error, invalid, warn

_LOAD_WEIGHTS = "_load_pretrained_model"
_PLACE = "millrace.parallelize places the weights"
_REFUSED_OPTIONS = {
    "device_map": _PLACE,
    "distributed_config": _PLACE,
    "tp_plan": _PLACE,
    "quantization_config": "pass quantize= to Millrace instead",
    "state_dict": "the weights come from files",
}
_HUB_OPTIONS = ("cache_dir", "force_download", "local_files_only", "proxies", "token")
_PLACE_ON_HUB = ("revision", "subfolder")


def load_pretrained(name_or_folder: str | os.PathLike[str], model_class: Any, /, **options: Any) -> Any:
    """Returns the model of ``model_class.from_pretrained(name_or_folder, **options)``, with unread weights.

    Weights that the files hold in the model's own form are mapped. Those that need another dtype, or that
    Transformers stacks or splits, are converted one at a time when they are first used, into temporary files
    in the cache folder. So the model may be larger than memory. Its files must not change while it is in use.

    Weights in bitsandbytes' NF4, block-scaled FP8 or a GGUF file stay quantized, and are frozen.

    Args:
        name_or_folder: A model's name on the Hugging Face Hub, a folder from ``save_pretrained``, or a
            GGUF file.
        model_class: A class of Transformers, such as ``AutoModelForCausalLM``.
        **options: Those of ``from_pretrained``, such as ``dtype``, ``gguf_file`` and ``num_labels``, except
            ``device_map``, ``quantization_config`` and others that place or replace the weights.

    Raises:
        millrace.Error: A weight file is damaged, does not fit the model, or has an unsupported format.
    """
    if not isinstance(name_or_folder, str | os.PathLike) or not hasattr(model_class, "from_pretrained"):
        raise invalid("expected a name or folder, and then a class such as transformers.AutoModelForCausalLM")
    for option, reason in _REFUSED_OPTIONS.items():
        if options.get(option) is not None:
            raise invalid(f"load_pretrained takes no {option}: {reason}")
    converters.require_library("load_pretrained")
    modeling = importlib.import_module("transformers.modeling_utils")
    name = os.fspath(name_or_folder)
    gguf = _open_gguf(name, options)
    loader = _PretrainedLoader(modeling, name, gguf)
    with (
        threads.one_at_a_time(),
        threads.replaced(modeling, "get_hf_quantizer", loader.choose_reader),
        threads.replaced(modeling, "load_state_dict", loader.describe_file),
        _replaced_static_method(modeling.PreTrainedModel, _LOAD_WEIGHTS, loader.load_weights),
    ):
        if gguf is not None:  # Transformers' own reader decodes all weights, so it is given no file
            options = _with_gguf_config(gguf, options)
            return _class_for(model_class, options["config"]).from_pretrained(None, state_dict={}, **options)
        return model_class.from_pretrained(name_or_folder, **options)


def _class_for(model_class: Any, config: Any) -> Any:
    """Resolves an Auto class, whose ``from_pretrained`` cannot do without a name."""
    classes = getattr(model_class, "_model_mapping", None)
    if classes is not None and type(config) not in classes:
        raise invalid(f"{model_class.__name__} has no model for {type(config).__name__}")
    return model_class if classes is None else classes[type(config)]


def _open_gguf(name: str, options: dict[str, Any]) -> GgufFiles | None:
    """Finds or downloads the GGUF files that the arguments name, if any."""
    file = os.fspath(options.get("gguf_file") or "")
    if not file and not formats.is_gguf(name):
        return None
    if not file and Path(name).is_dir():
        raise formats.needs_loader("GGUF", name)
    if not file and not Path(name).exists():
        raise Error("there is no such file", code="bad-file", file=name)
    hub = {key: options[key] for key in _HUB_OPTIONS + _PLACE_ON_HUB if key in options}
    if not file or Path(file).is_absolute() or (Path(file).is_file() and not Path(name, file).exists()):
        return GgufFiles(parts_of(file or name))
    find = importlib.import_module("transformers.utils").cached_file
    return GgufFiles([find(name, part, **hub) for part in parts_of(file)])


def _with_gguf_config(files: GgufFiles, options: dict[str, Any]) -> dict[str, Any]:
    """Returns the options for a ``from_pretrained`` that reads nothing, among them the configuration."""
    rest = {key: value for key, value in options.items() if key not in ("gguf_file", *_PLACE_ON_HUB)}
    dtypes = {key: rest.pop(key) for key in ("dtype", "torch_dtype") if key in rest}
    config = rest.pop("config", None)
    if config is None:
        config, rest = gguf_config.make_config(files, rest)
    elif isinstance(config, str | os.PathLike):
        load = importlib.import_module("transformers").AutoConfig.from_pretrained
        config, unused = load(config, return_unused_kwargs=True, **rest)
        if (text := config.get_text_config()) is not config:  # the options must change this one
            config, unused = type(text).from_dict(text.to_dict(), return_unused_kwargs=True, **rest)
        rest = unused
    config = config.get_text_config()  # the file has only the language model of a multimodal one
    return {"config": config, **({} if config.dtype else {"dtype": torch.float32}), **rest} | dtypes


@contextlib.contextmanager
def _replaced_static_method(owner: type, name: str, function: Callable[..., object]) -> Iterator[None]:
    original, holder = vars(owner)[name], SimpleNamespace(function=getattr(owner, name))
    with threads.replaced(holder, "function", function):
        setattr(owner, name, staticmethod(holder.function))
        try:
            yield
        finally:
            setattr(owner, name, original)


class _PretrainedLoader:
    """Its public methods take the place of Transformers' functions during one ``from_pretrained``."""

    def __init__(self, modeling: Any, name: str, gguf: GgufFiles | None) -> None:
        self._modeling, self._name, self._gguf = modeling, name, gguf
        self._load_adapters = getattr(modeling.PreTrainedModel, _LOAD_WEIGHTS)
        self._load_file = modeling.load_state_dict
        self._read = formats.reader_for(None, name)

    def choose_reader(
        self, config: Any, _: object, device_map: object, *rest: object, **named: object
    ) -> Any:
        """Keeps Transformers from replacing the layers of a quantized model with another library's.

        The configuration forgets the format, because ``save_pretrained`` writes decoded values.
        """
        for each in (config, config.get_text_config(decoder=True)):
            if found := getattr(each, "quantization_config", None):
                self._read = formats.reader_for(
                    found if isinstance(found, dict) else found.to_dict(), self._name
                )
                del each.quantization_config
        return None, config, device_map

    def describe_file(self, file: str, map_location: object = "cpu", **options: object) -> Any:
        """Transformers asks for the tensors on the meta device if the configuration names no dtype."""
        if map_location != "meta":
            return self._load_file(file, map_location, **options)
        stored = formats.open_raw([os.fspath(file)], with_fp8=True)  # the reader needs all shards
        return {key: each.placeholder() for key, each in stored.items()}

    def load_weights(self, *args: Any, **kwargs: Any) -> Any:
        """Gives the model its weights. Returns Transformers' report, and no index of offloaded weights."""
        if "expected_keys" in kwargs:  # from ``load_adapter``
            return self._load_adapters(*args, **kwargs)
        model, _, files, settings = args
        if self._gguf is None:
            stored, rules = self._read([os.fspath(each) for each in files]), settings.weight_mapping
            _check_index(stored, (settings.sharded_metadata or {}).get("weight_map", {}), files)
        else:
            stored, rules = self._gguf.tensors_for(model), []
            model.name_or_path = model.config.name_or_path = self._name
        found, state = weight_names.match(model, stored, rules), model.state_dict(keep_vars=True)
        report = _accepting(self._modeling.LoadStateDictInfo, skipped_pp_keys=set())(
            missing_keys=set(state),
            unexpected_keys=set(found.unused),
            mismatched_keys=set(),
            error_msgs=[],
            conversion_errors={},
        )
        assign = _accepting(converters.library().set_param_for_module, distributed_operation=None)
        for name, source in found.sources.items():
            if isinstance(source, scaled.Nf4) and _is_in_conv1d(model, name):
                source = scaled.Transposed(source)
            if not settings.ignore_mismatched_sizes:
                weight_names.check_shape(name, state[name], source, "pass ignore_mismatched_sizes=True")
            weight_names.check_dtype(name, state[name], source)
            weight = _weight(
                source, state[name], _planned_dtype(name, settings.dtype_plan) or state[name].dtype
            )
            assign(model, name, weight, report, hf_quantizer=None)
        # Without rules, save_pretrained takes the architecture's.
        setattr(model, converters.USED_RULES, found.rules if self._gguf is None else None)
        _warn_of_decoded_weights(model, stored, found.sources)
        return report, None


def _accepting(function: Callable[..., Any], **options: object) -> Callable[..., Any]:
    """Binds those of the options that the function has in this release of Transformers."""
    known = inspect.signature(function).parameters
    return functools.partial(function, **{name: value for name, value in options.items() if name in known})


def _is_in_conv1d(model: torch.nn.Module, name: str) -> bool:
    """Whether it belongs to one of GPT-2's layers, which bitsandbytes stores as linear ones."""
    return type(model.get_submodule(name.rpartition(".")[0])).__name__ == "Conv1D"


def _warn_of_decoded_weights(
    model: torch.nn.Module, stored: dict[str, StoredTensor], sources: dict[str, StoredTensor]
) -> None:
    parts = (part for each in stored.values() for part in getattr(each, "parts", [each]))
    quantized = {each.keys[0] for each in parts if isinstance(each, QuantizedInFile)}
    decoded = [
        name
        for name, weight in model.named_parameters()
        if name in sources
        and isinstance(weight, UnreadTensor)
        and not quantized.isdisjoint(sources[name].keys)
    ]
    if decoded:
        warn(
            f"load_pretrained holds {weight_names.listed(decoded, 2)} decoded, at full size, because the "
            "model transposes or splits the stored tensors, or joins several formats"
        )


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
