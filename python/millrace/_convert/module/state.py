"""Runs a user's module, and leaves it and the global generators as they were."""

import contextlib
import functools
import logging
import pickle
import random
import sys
import threading
import types
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
import torch.utils.checkpoint
from torch import Tensor
from torch.nn.modules import transformer
from torch.nn.utils import parametrize

from ... import _torch
from ..._errors import invalid
from ..._quantized import encoding_of
from ..rejection import unsupported
from . import autocast, stand_ins, threads
from .elsewhere import example_of, plain_type
from .guards import refill


@contextlib.contextmanager
def patched(owner: object, name: str, value: object) -> Iterator[None]:
    original = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, original)


@contextlib.contextmanager
def quiet() -> Iterator[None]:
    """Silences PyTorch, which would log or warn about each size that a trace tries and the model rejects."""
    logger = logging.getLogger(_torch.fake_tensor.__name__)
    with patched(logger, "disabled", True), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield


def named_modules(model: torch.nn.Module, *losses: torch.nn.Module) -> list[tuple[str, torch.nn.Module]]:
    """Returns the submodules of a model, and those of a loss under the path ``loss``."""
    return [
        *model.named_modules(),
        *(entry for loss in losses for entry in loss.named_modules(prefix="loss")),
    ]


class Change(NamedTuple):
    path: str
    module: torch.nn.Module
    name: str
    value: object


class ModuleSnapshot:
    """The attributes of every submodule, with the contents of their lists, sets and dicts."""

    def __init__(self, model: torch.nn.Module, *losses: torch.nn.Module) -> None:
        self._modules = [
            (path, module, dict(vars(module)), _contents(module))
            for path, module in named_modules(model, *losses)
        ]
        self._of_losses = {each for loss in losses for each in loss.modules()} - set(model.modules())

    def changes(self) -> Iterator[Change]:
        """Yields the attributes that have new values. A loss's buffers count, as no run stores them."""
        for path, module, attributes, contents in self._modules:
            now = vars(module)
            if module in self._of_losses:
                buffers = next(items for container, items in contents if container is _torch.buffers(module))
                now, attributes = now | _torch.buffers(module), attributes | buffers
            for name, value in now.items():
                old = attributes.get(name)
                if value is not old and not (isinstance(value, int | float | str) and _equal(value, old)):
                    yield Change(path, module, name, value)

    def accept(self, module: torch.nn.Module) -> None:
        """Makes the submodule's present state the one that ``restore`` returns to."""
        now = (module, dict(vars(module)), _contents(module))
        self._modules = [(entry[0], *now) if entry[1] is module else entry for entry in self._modules]

    def grown(self) -> bool:
        return any(len(now) != len(old) for *_, contents in self._modules for now, old in contents)

    def restore(self) -> None:
        for _, module, attributes, contents in self._modules:
            for container, items in [(vars(module), attributes), *contents]:
                refill(container, items)


def named_tensors(model: torch.nn.Module) -> dict[str, Tensor]:
    """Returns the parameters, buffers and other tensors of the state dict, each under its first name."""
    first: dict[int, tuple[str, Tensor]] = {}
    with stand_ins.lending_from(model):
        entries = model.state_dict(keep_vars=True).items()
    for name, tensor in (*model.named_parameters(), *model.named_buffers(), *entries):
        if isinstance(tensor, Tensor):
            first.setdefault(id(tensor), (name, tensor))
    return dict(first.values())


@contextlib.contextmanager
def substituted(model: torch.nn.Module, values: Mapping[str, Tensor]) -> Iterator[None]:
    """Puts these values, named as by ``named_tensors``, into the model for a while. Ties are kept."""
    originals = {name: tensor for name, tensor in named_tensors(model).items() if name in values}
    replacements = {id(each): _in_place_of(each, values[name].detach()) for name, each in originals.items()}
    before = ModuleSnapshot(model)
    try:
        for module in model.modules():
            for namespace in (_torch.parameters(module), _torch.buffers(module)):
                namespace.update({name: replacements.get(id(old), old) for name, old in namespace.items()})
        yield
    finally:
        before.restore()
        for original in originals.values():
            if stand_ins.is_stand_in(installed := replacements[id(original)]):
                stand_ins.retire(installed, example_of(original))


def _in_place_of(tensor: Tensor, value: Tensor) -> Tensor:
    if not isinstance(tensor, torch.nn.Parameter):
        return value
    parameter = torch.nn.Parameter(value, tensor.requires_grad)
    # For reject_unsupported_state.
    setattr(parameter, _torch.TENSOR_HOOKS, _torch.gradient_hooks(tensor) or None)
    return parameter


def _equal(value: object, other: object) -> bool:
    return type(value) is type(other) and bool(value == other)


def _contents(module: torch.nn.Module) -> list[tuple[Any, Any]]:
    kinds = ("list", "set", "dict", "OrderedDict", "defaultdict")
    return [(value, value.copy()) for value in vars(module).values() if type(value).__name__ in kinds]


class GeneratorStates:
    """The states of Python's and NumPy's generators, global or held by a submodule."""

    def __init__(self, model: torch.nn.Module) -> None:
        found: dict[tuple[str, str], Any] = {("", "Python's random module"): random}
        kinds: tuple[type, ...] = (random.Random,)
        if numpy := sys.modules.get("numpy"):
            found["", "NumPy's random generator"] = numpy.random
            kinds += (numpy.random.Generator, numpy.random.RandomState)
        for path, module in model.named_modules():
            found |= {
                (path, f"the generator '{name}'"): value
                for name, value in vars(module).items()
                if isinstance(value, kinds)
            }
        self._states = [
            (key, read, write, read()) for key, each in found.items() for read, write in [state_access(each)]
        ]

    def rewind(self) -> list[tuple[str, str]]:
        """Restores the states. Returns the path and name of each generator that was used."""
        used = []
        for key, read, write, before in self._states:
            if pickle.dumps(read()) != pickle.dumps(before):
                write(before)
                used.append(key)
        return used


def state_access(generator: Any) -> tuple[Callable[[], object], Callable[[object], object]]:
    """Returns the functions that read and write the state of a generator of Python, NumPy or PyTorch."""
    if hasattr(generator, "getstate"):
        return generator.getstate, generator.setstate
    if hasattr(generator, "get_state"):
        return generator.get_state, generator.set_state
    return lambda: generator.bit_generator.state, functools.partial(setattr, generator.bit_generator, "state")


@contextlib.contextmanager
def without_checkpoints(
    around: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext,
    on_detached: Callable[[], None] = lambda: None,
) -> Iterator[threading.Event]:
    """Calls checkpointed functions directly, each within ``around``. The event tells whether there was one.

    ``on_detached`` follows one whose result needs a gradient that a reentrant checkpoint would withhold.
    """
    used = threading.Event()

    def direct(function: Callable[..., object], preserve_rng_state: bool, *args: object) -> object:
        used.set()
        with around():
            output = function(*args)
        if not any(map(_needs_gradient, args)) and any(map(_needs_gradient, _torch.tree_leaves(output))):
            on_detached()
        return output

    def no_checkpoint(*args: object, **kwargs: object) -> Iterator[None]:
        used.set()
        with around():
            yield

    checkpoint = torch.utils.checkpoint
    reentrant = types.SimpleNamespace(apply=checkpoint.CheckpointFunction.apply)
    with (
        threads.replaced(reentrant, "apply", direct),
        patched(checkpoint, "CheckpointFunction", reentrant),
        threads.replaced(checkpoint, _torch.CHECKPOINT_GENERATOR, no_checkpoint),
    ):
        yield used


def _needs_gradient(value: object) -> bool:
    return isinstance(value, Tensor) and value.requires_grad and torch.is_grad_enabled()


def uncompiled(module: torch.nn.Module) -> torch.nn.Module:
    """Removes the wrapper that ``torch.compile`` returns."""
    inner = _torch.children(module).get(_torch.ORIGINAL_MODULE)
    return module if inner is None else uncompiled(inner)


def uncompiled_name(name: str) -> str:
    return ".".join(part for part in name.split(".") if part != _torch.ORIGINAL_MODULE)


def without_compilation() -> contextlib.AbstractContextManager[object]:
    """Makes compiled modules and functions run their Python code."""
    is_in_use = _torch.DYNAMO in sys.modules
    return torch.compiler.set_stance("force_eager") if is_in_use else contextlib.nullcontext()


def global_settings() -> tuple[object, ...]:
    """Returns those of PyTorch's switches that decide which operators a function calls."""
    backends: Any = torch.backends
    return (
        torch.is_grad_enabled(),
        torch.is_inference_mode_enabled(),
        torch.get_default_dtype(),
        torch.are_deterministic_algorithms_enabled(),
        autocast.settings(),
        backends.cuda.flash_sdp_enabled(),
        backends.cuda.math_sdp_enabled(),
        backends.cuda.mem_efficient_sdp_enabled(),
        backends.cuda.fp16_bf16_reduction_math_sdp_allowed(),
        backends.mkldnn.enabled,
        backends.cudnn.enabled,
    )


class _ConverterThread(threading.local):
    is_converting = False


this_thread = _ConverterThread()


@contextlib.contextmanager
def isolated(model: torch.nn.Module, gradients: bool) -> Iterator[None]:
    """Restores the model's attributes and PyTorch's generator afterwards. Activation checkpoints are off."""
    with threads.one_at_a_time(), contextlib.ExitStack() as stack:
        stack.enter_context(patched(this_thread, "is_converting", True))
        stack.enter_context(torch.random.fork_rng(devices=[]))
        stack.enter_context(torch.inference_mode(False))
        stack.enter_context(torch.set_grad_enabled(gradients))
        stack.callback(ModuleSnapshot(model).restore)
        stack.enter_context(without_checkpoints())
        stack.enter_context(without_compilation())
        stack.enter_context(autocast.isolated())
        # The script must never find a trace's or a check's weights in the cache of `parametrize.cached`.
        stack.enter_context(patched(parametrize, _torch.PARAMETRIZE_CACHE, {}))
        stack.enter_context(patched(parametrize, _torch.PARAMETRIZE_CACHE_DEPTH, 0))
        # Both shortcuts inspect a mask's values to choose between equivalent kernels.
        stack.enter_context(patched(transformer, _torch.DETECT_CAUSAL_MASK, lambda _, hint, size: bool(hint)))
        stack.enter_context(patched(torch.backends.mha, _torch.FASTPATH, False))
        yield


@contextlib.contextmanager
def borrowed(model: torch.nn.Module, training: bool) -> Iterator[None]:
    """Isolates the model, puts it into training or evaluation mode, and turns off key-value caches."""
    with isolated(model, training), contextlib.ExitStack() as stack:
        if not training or not model.training:
            stack.callback(_set_mode, model, model.training)
            _set_mode(model, training)
        with without_caches(model):
            yield


def _set_mode(model: torch.nn.Module, training: bool) -> None:
    with stand_ins.lending_from(model):  # an override may do more than set flags
        model.train(training)


@contextlib.contextmanager
def without_caches(model: torch.nn.Module) -> Iterator[None]:
    """Turns off the key-value caches of Transformers."""
    with contextlib.ExitStack() as stack:
        for module in model.modules():
            if getattr(vars(module).get("config"), "use_cache", False):
                stack.enter_context(patched(module.config, "use_cache", False))
        yield


def copy_buffers(model: torch.nn.Module) -> None:
    """Gives an ``isolated`` model buffers that it may change."""
    clones = {id(buffer): buffer.clone() for buffer in model.buffers()}
    for module in model.modules():
        for name, buffer in _torch.buffers(module).items():
            _torch.buffers(module)[name] = clones.get(id(buffer), buffer)


def check_module(model: object) -> None:
    if not isinstance(model, torch.nn.Module):
        raise invalid(f"the model must be a torch.nn.Module, not a {type(model).__name__}")


def reject_unsupported_state(model: torch.nn.Module, training: bool) -> None:
    for name, tensor in (*model.named_parameters(), *model.named_buffers()):
        path, _, leaf = name.rpartition(".")
        if torch.nn.parameter.is_lazy(tensor):
            raise unsupported(
                path, f"'{leaf}' is not initialized by the forward pass", "call that module once first"
            )
        if tensor.is_meta:
            raise unsupported(path, f"'{leaf}' is on meta", "pass its safetensors files as weights=")
        is_plain = plain_type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout == torch.strided
        if not is_plain and encoding_of(tensor) is None:
            advice = 'load the model without quantization, and pass quantize="int8" or "nf4" to save memory'
            raise unsupported(path, f"'{leaf}' is not a plain dense tensor", advice)
        is_float8 = tensor.is_floating_point() and tensor.element_size() < 2
        if isinstance(tensor, torch.nn.Parameter) and (is_float8 or tensor.is_complex()):
            raise unsupported(path, f"'{leaf}' is {tensor.dtype}", "use real parameters of 16, 32 or 64 bits")
        if training and _torch.gradient_hooks(tensor):
            raise unsupported(path, f"'{leaf}' has a gradient hook, which would not run", "remove the hook")
    for path, module in model.named_modules():
        if isinstance(module, torch.jit.ScriptModule):
            raise unsupported(path, "it is TorchScript", "pass the original module")
        if training and _torch.has_backward_hooks(module):
            raise unsupported(path, "it has a backward hook, which would not run", "remove the hook")
