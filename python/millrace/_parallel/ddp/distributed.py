"""Makes a parallelized model behave like DistributedDataParallel, between the processes of a launcher.

This file has DDP's interface, and decides which backward passes average their gradients. Those are read from
the parameters, so it does not matter which calls ran on the workers and which in Python.
"""

import contextlib
import functools
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.distributed import Work
from torch.distributed.algorithms.join import Join, JoinHook
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle
from torch.utils.weak import WeakIdKeyDictionary

from ... import _torch
from ..._convert.module import state
from ..._errors import Error, invalid, warn
from ..._script.devices import device_of
from .. import world
from ..layout import Layout
from .broadcasts import Broadcasts
from .reduction import Reduction
from .rule import RuleExchange, rule_config
from .saved_rule import trained_checksums
from .unwrapped import Unwrapped, Unwrapping


def is_in_backward() -> bool:
    return bool(_torch.current_graph_task_id() != -1)


def connect(model: Module, layout: Layout) -> "Replica | None":
    """Connects the model to the other processes, collectively. None without torchrun or a process group."""
    if not world.size():
        world.warn_if_unconnected()
        return None
    group = world.Group(len(layout.gpus))
    layout.agree = group.of_first if len(layout.gpus) > 1 else None
    layout.share_cores(group.core_ids)
    has_rule = layout.rule_keys and group.size > 1
    return Replica(
        model, group, rule_config(layout.rule_keys, layout.rule_options, group.size) if has_rule else None
    )


class Replica:
    """This process's copy of the model. It adds DDP's attributes to the model, and refers to that weakly.

    If a ``rule`` is configured, that takes the place of averaging gradients and broadcasting buffers.
    """

    def __init__(self, model: Module, group: world.Group, rule: str | None) -> None:
        self._model: Callable[[], Any] = weakref.ref(model)
        self._attributes, self._group = vars(model), group
        ignored = frozenset(getattr(model, _torch.DDP_IGNORED, ()))
        replaced = trained_checksums(model) if rule and group.rank else {}
        self._broadcasts = Broadcasts(model, group, ignored)
        self._reduction = Reduction(group, ignored)
        self._rule = None if rule is None else RuleExchange(model, group, rule, ignored, replaced)
        self._unwrapping = Unwrapping(model)
        self._lock = threading.RLock()  # each GPU has its own autograd thread
        self._hooks: Any = WeakIdKeyDictionary()
        self._is_wrapped = False  # a library has put its own DDP around the model, which then does all this
        # A synchronized call awaits its backward pass. Later calls do not cancel that, as in DDP.
        self._is_expected = False
        # The script does not go through the model's call, so every backward pass counts.
        self._calls_parts = True
        self._has_seen_call = False  # one that a backward pass may follow
        # The last call was synchronized. Several backward passes may each reach a part of its parameters.
        self._follows_call = False
        self._has_local_repeat = False
        self._has_told_joined = False  # the processes without batches know that a reduction follows
        self._active_count: Work | None = None  # under join, the all-reduce that counts active processes
        self._divides_by_all = True
        self._hook_parameters(model)
        interface = {
            "join": self._join,
            "join_device": device_of(model),
            "join_hook": self._join_hook,
            "join_process_group": group.for_script(),
            "module": Unwrapped(self._unwrapping),
            "no_sync": self._no_sync,
            "process_group": group.for_script(),
            "register_comm_hook": self._reduction.register_comm_hook,
            "require_backward_grad_sync": True,
            _torch.JOIN_CONFIG: _torch.disabled_join_config(),
        }
        added = {name: value for name, value in interface.items() if not hasattr(model, name)}
        added["__getstate__"] = self._state_of_copy
        self._added = set(added)
        self._attributes.update(added)
        self._load_hook = _torch.register_load_hook(model, _accept_ddp_keys)
        if "module" not in added:  # the model's own keys may start with it
            self._load_hook.remove()

    def remove(self) -> None:
        for name in self._added:
            self._attributes.pop(name, None)
        for handle in (self._load_hook, *self._hooks.values()):
            handle.remove()
        self._reduction.reset()

    def finish(self) -> None:
        """Gives all processes the same weights, collectively."""
        if self._rule is not None:
            self._rule.finish()

    @contextlib.contextmanager
    def calling(self, module: Module, is_in_function: bool) -> Iterator[None]:
        """Surrounds each call by the script, of the model or of a direct submodule.

        ``is_in_function``: an ``autograd.Function`` makes it, as a reentrant checkpoint does.
        """
        model, has_gradients = self._model(), torch.is_grad_enabled()
        self._check_sync_batch_norm(module)
        if self._rule is not None:
            self._before_call_under_rule(self._rule, model)
            yield
            return
        self._is_wrapped |= _torch.active_ddp_module(DistributedDataParallel) is not None
        if self._is_wrapped or model is None or _torch.are_functorch_transforms_active():
            yield
            return
        is_unwrapped = self._unwrapping.is_unwrapped_call(module)
        synchronizes = has_gradients and not is_unwrapped and bool(model.require_backward_grad_sync)
        if is_in_backward():  # an activation checkpoint repeats it
            self._is_expected |= synchronizes and module is model and not self._reduction.is_running
            yield
            return
        if self._reduction.is_running:  # a backward pass has failed
            self._reduction.reset()
        if has_gradients:
            self._hook_parameters(model)
        with contextlib.nullcontext() if is_unwrapped else self._broadcasting(model, module, synchronizes):
            yield
        if has_gradients:
            self._is_expected |= synchronizes
            self._calls_parts = synchronizes and module is not model
            self._follows_call = synchronizes
        self._calls_parts |= is_in_function and not is_unwrapped
        self._has_seen_call |= has_gradients or is_in_function

    def _check_sync_batch_norm(self, module: Module) -> None:
        """Raises where PyTorch would use local statistics. With a default group, it shares them or raises."""
        if self._group.size == 1 or torch.distributed.is_initialized():
            return
        if any(isinstance(each, torch.nn.SyncBatchNorm) and each.training for each in module.modules()):
            raise invalid(
                "SyncBatchNorm needs GPUs and torch.distributed.init_process_group, as with DDP; on the "
                "CPU, run the script once with processes=N, whose replicas share their statistics"
            )

    def _before_call_under_rule(self, rule: RuleExchange, model: Module | None) -> None:
        if (wrapper := _torch.active_ddp_module(DistributedDataParallel)) is not None:
            # A library's DDP would average the gradients too.
            wrapper.require_backward_grad_sync = False  # type: ignore[assignment]
        if model is not None and torch.is_grad_enabled() and not is_in_backward():
            if self._broadcasts.new_parameters(model):
                self._broadcasts.send_new_parameters(model, 0)
            rule.before_call()

    def _broadcasting(
        self, model: Module, module: Module, synchronizes: bool
    ) -> contextlib.AbstractContextManager[None]:
        has_gradients, is_joining = torch.is_grad_enabled(), _torch.is_joining(model)
        if has_gradients and not is_joining and self._broadcasts.new_parameters(model):
            self._broadcasts.send_new_parameters(model, 0)
        if module is model:
            if not is_joining:
                return self._broadcasts.around_call(model, has_gradients and model.training, synchronizes)
            self._tell_joined(model, synchronizes)
        return contextlib.nullcontext()

    @contextlib.contextmanager
    def _no_sync(self) -> Iterator[None]:
        """Keeps the gradients of calls inside local, until the backward pass of a call outside."""
        with state.patched(self._model(), "require_backward_grad_sync", False):
            yield

    def _state_of_copy(self) -> dict[str, object]:
        model = self._model()
        kind: Any = type(model)
        attributes = {
            name: each for name, each in kind.__getstate__(model).items() if name not in self._added
        }
        if hooks := attributes.get(_torch.LOAD_HOOKS):
            hooks = attributes[_torch.LOAD_HOOKS] = hooks.copy()
            hooks.pop(self._load_hook.id, None)
        return attributes

    def _hook_parameters(self, model: Module) -> None:
        """Keeps this hook last on each trained parameter, as the script's own may change the gradient."""
        for parameter in model.parameters() if self._rule is None else ():
            if parameter.requires_grad and parameter.is_leaf and not torch.nn.parameter.is_lazy(parameter):
                handle = self._hooks.get(parameter)
                if handle is not None:
                    if next(reversed(_torch.post_accumulate_hooks(parameter) or [None])) == handle.id:
                        continue
                    handle.remove()
                hook = functools.partial(_call_if_alive, weakref.WeakMethod(self._after_accumulation))
                self._hooks[parameter] = parameter.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]

    def _after_accumulation(self, parameter: Tensor) -> None:
        model = self._model()
        if self._is_wrapped or model is None:
            return
        with self._lock, torch.no_grad():
            if not self._reduction.is_running:
                is_on = model.require_backward_grad_sync
                is_left = self._follows_call and self._reduction.has_missed(parameter)
                is_unwrapped = not self._has_seen_call and self._unwrapping.has_given(parameter)
                if self._is_expected or is_left or (self._calls_parts and is_on and not is_unwrapped):
                    self._start_reduction(model)
                elif self._follows_call and is_on and not self._has_local_repeat:
                    self._has_local_repeat = True
                    _after_outermost_backward(self._warn_of_local_repeat)
            self._reduction.add(parameter)

    def _warn_of_local_repeat(self) -> None:
        if self._has_local_repeat and self._group.size > 1:
            warn(
                "millrace: as in DistributedDataParallel, a second backward pass through the same parameters "
                "averages no gradients; add the losses and call backward once"
            )

    def _start_reduction(self, model: Module) -> None:
        if not self._has_seen_call:
            self._check_sync_batch_norm(model)
        if self._is_expected:
            self._reduction.forget_reached()
        self._is_expected = self._has_local_repeat = False
        self._has_seen_call = True
        if not _torch.is_joining(model):
            self._broadcasts.before_reduction(model)
        elif not self._has_told_joined:
            self._tell_joined(model, synchronizes=True)
        count, self._active_count, self._has_told_joined = self._active_count, None, False
        self._reduction.start(model, None if count is None else (count, self._divides_by_all))
        _after_outermost_backward(functools.partial(self._finish_reduction, model))

    def _finish_reduction(self, model: Module) -> None:
        with self._lock, torch.no_grad():
            self._reduction.finish()
            if not _torch.is_joining(model):
                self._broadcasts.after_reduction(model)
                if self._calls_parts:  # no call of the model may follow
                    self._broadcasts.take_kept()

    def _join(
        self,
        divide_by_initial_world_size: bool = True,
        enable: bool = True,
        throw_on_early_termination: bool = False,
    ) -> Join:
        """A context in which the processes may have different numbers of batches, as DDP's ``join``."""
        return _torch.Join(
            [self._model()],
            enable,
            throw_on_early_termination,
            divide_by_initial_world_size=divide_by_initial_world_size,
        )

    def _join_hook(self, divide_by_initial_world_size: bool = True, **others: object) -> JoinHook:
        model = self._model()
        if self._rule is not None:
            raise Error(
                "join needs averaged gradients; leave out the rule", code="unsupported", key="parallel.rule"
            )
        self._divides_by_all = divide_by_initial_world_size
        # Join reads these next. The script may have moved the model or made the default group by now.
        model.join_device, model.join_process_group = device_of(model), self._group.for_script()
        return _JoinHook(self, model)

    def _tell_joined(self, model: Any, synchronizes: bool) -> None:
        """Tells the processes that have run out of batches about a call. They answer in ``follow_call``."""
        self._active_count = Join.notify_join_context(model)
        has_new = bool(self._broadcasts.new_parameters(model))
        self._share_call(model, [self._group.rank, synchronizes, self._broadcasts.is_due, has_new])
        self._has_told_joined |= synchronizes

    def follow_call(self, model: Module) -> None:
        """Under ``join``, takes part in the collectives of another process's call and backward pass."""
        if self._share_call(model, [-1, False, False, False]):
            self._reduction.contribute_zeros(model)

    def _share_call(self, model: Module, own: list[int]) -> bool:
        """Broadcasts from the last active process. Returns whether a reduction follows."""
        source, synchronizes, is_due, has_new = self._group.maximum(own)
        if has_new:
            self._broadcasts.send_new_parameters(model, source)
        if is_due:
            self._broadcasts.send_buffers(model, source)
        self._broadcasts.after_joined_call(bool(synchronizes))
        return bool(synchronizes)

    def end_join(self, model: Module, is_last: bool) -> None:
        """Gives all processes the model of one that has trained longest."""
        self._broadcasts.send_all(model, *self._group.maximum([self._group.rank if is_last else -1]))


class _JoinHook(JoinHook):
    def __init__(self, replica: Replica, model: Module) -> None:
        self._replica, self._model = replica, model

    def main_hook(self) -> None:
        self._replica.follow_call(self._model)

    def post_hook(self, is_last_joiner: bool) -> None:
        self._replica.end_join(self._model, is_last_joiner)


def _call_if_alive(method: "weakref.WeakMethod[Callable[[Tensor], None]]", parameter: Tensor) -> None:
    """Calls a weak method. A strong one would close a cycle through C++, which is never collected."""
    if (function := method()) is not None:
        function(parameter)


def _after_outermost_backward(callback: Callable[[], None]) -> None:
    """Runs ``callback`` when the backward pass ends, not after the nested one of a reentrant checkpoint."""
    handles: list[RemovableHandle] = []

    def in_outer_pass(gradients: object) -> None:
        while handles:
            handles.pop().remove()
        _after_outermost_backward(callback)

    def at_end() -> None:
        outer = _torch.current_autograd_node()
        following = {node for node, _ in outer.next_functions if node is not None} if outer else set()
        handles.extend(node.register_prehook(in_outer_pass) for node in following)
        if not handles:
            callback()

    _torch.queue_callback(at_end)


def _accept_ddp_keys(state_dict: dict[str, object], prefix: str, *others: object) -> None:
    """Lets ``load_state_dict`` take a checkpoint of a DDP wrapper, whose keys start with ``module.``."""
    keys = [key for key in state_dict if key.startswith(prefix)]
    if all(key.startswith(f"{prefix}module.") for key in keys):
        renamed = {prefix + key.removeprefix(f"{prefix}module."): state_dict.pop(key) for key in keys}
        state_dict.update(renamed)
