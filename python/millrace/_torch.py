"""Every private name of PyTorch that Millrace uses, other than those of ATen operators.

Any release of PyTorch may change them. tests/python/test_private_torch_names.py then says which, and it
rejects such names in other files. Most keep PyTorch's spelling without the underscore.
"""

# ruff: noqa: F401
# mypy: implicit-reexport, allow-untyped-calls

import contextlib
import functools
import types
from collections.abc import Callable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch._C import DisableTorchFunction, parse_schema
from torch._C._dynamo.eval_frame import set_eval_frame
from torch._dispatch.python import enable_python_dispatcher
from torch._guards import Source
from torch._library.custom_ops import OPDEFS, CustomOpDef
from torch._ops import HigherOrderOperator, OpOverload
from torch._subclasses import fake_tensor
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode, in_kernel_invocation_manager
from torch.distributed.algorithms import join
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks
from torch.utils._device import DeviceContext
from torch.utils._mode_utils import no_dispatch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map, tree_map_only, tree_unflatten

Hooks = dict[int, Callable[..., object]]
_C: Any = torch._C  # whose stubs are incomplete
_dist: Any = torch.distributed

# Operators. The argument may be an imitation of an OpOverload.
OPNAME = "_opname"
opname: Callable[[object], str] = attrgetter(OPNAME)
schema: Callable[[object], torch.FunctionSchema] = attrgetter("_schema")
custom_op_function: Callable[[CustomOpDef], Callable[..., object]] = attrgetter("_init_fn")
custom_op_backward: Callable[[CustomOpDef], tuple[object, ...]]
custom_op_backward = attrgetter("_backward_fn", "_setup_context_fn")
check, assert_ = torch._check, torch._assert
broadcast_tensors, foreach_mul_ = torch._refs.broadcast_tensors, torch._foreach_mul_
foreach_copy_ = torch._foreach_copy_
suppresses_guards: Callable[[object], Callable[[], bool]] = attrgetter("_suppress_guards_tls")

# Tensors.
TENSOR_HOOKS = "_backward_hooks"
version: Callable[[Tensor], int] = attrgetter("_version")
tensor_hooks: Callable[[Tensor], Hooks | None] = attrgetter(TENSOR_HOOKS)
post_accumulate_hooks: Callable[[Tensor], Hooks | None] = attrgetter("_post_accumulate_grad_hooks")
make_wrapper_subclass, swap_tensor_impl = Tensor._make_wrapper_subclass, _C._swap_tensor_impl
has_storage, storage_id = _C._has_storage, _C._storage_id
IS_PARAMETER, ALL_TENSOR_HOOKS = "_is_param", (TENSOR_HOOKS, "_post_accumulate_grad_hooks")
view_base: Callable[[Tensor], Tensor | None] = attrgetter("_base")
storage_address: Callable[[torch.UntypedStorage], int] = attrgetter("_cdata")  # a tensor's `storage_id`
use_count: Callable[[Tensor], int] = _C.TensorBase._use_count
forbid_data_access = _C._set_storage_data_ptr_access_error_msg  # takes a `storage_id` and a message
forbid_mutable_data_access = _C._set_throw_on_mutable_data_ptr
set_versions = _C._autograd._unsafe_set_version_counter
get_data, set_data = _C.TensorBase.data.__get__, _C.TensorBase.data.__set__
privateuse1_backend_name = _C._get_privateuse1_backend_name

# Modules.
REGISTRIES = ("_parameters", "_buffers", "_modules")
MODULE_HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
FORWARD_HOOKS, LOAD_HOOKS, LAZY_HOOK = "_forward_hooks", "_load_state_dict_pre_hooks", "_initialize_hook"
CALL, COMPILED_CALL, ORIGINAL_MODULE = "_call_impl", "_compiled_call_impl", "_orig_mod"
APPLY, LOAD_OWN_STATE = "_apply", "_load_from_state_dict"
parameters: Callable[[Module], dict[str, Any]] = attrgetter("_parameters")
buffers: Callable[[Module], dict[str, Any]] = attrgetter("_buffers")
children: Callable[[Module], dict[str, Module | None]] = attrgetter("_modules")
non_persistent_buffers: Callable[[Module], set[str]] = attrgetter("_non_persistent_buffers_set")
module_hooks: Callable[[Module], tuple[Hooks, ...]] = attrgetter(*MODULE_HOOKS)
forward_pre_hooks: Callable[[Module], Hooks] = attrgetter("_forward_pre_hooks")
forward_hooks: Callable[[Module], Hooks] = attrgetter(FORWARD_HOOKS)
backward_hooks: Callable[[Module], tuple[Hooks, ...]] = attrgetter("_backward_pre_hooks", "_backward_hooks")
init_flat_weights: Callable[[torch.nn.RNNBase], Callable[[], None]] = attrgetter("_init_flat_weights")
register_load_hook: Callable[..., Any] = Module._register_load_state_dict_pre_hook
BatchNorm, DropoutNd = torch.nn.modules.batchnorm._BatchNorm, torch.nn.modules.dropout._DropoutNd
GLOBAL_HOOKS: list[Hooks] = [getattr(torch.nn.modules.module, f"_global{name}") for name in MODULE_HOOKS]

# What a conversion replaces or turns off in PyTorch's Python modules.
CHECKPOINT_GENERATOR, CAST = "_checkpoint_without_reentrant_generator_impl", "_cast"
DETECT_CAUSAL_MASK, FASTPATH = "_detect_is_causal_mask", "_is_fastpath_enabled"
PARAMETRIZE_CACHE, PARAMETRIZE_CACHE_DEPTH = "_cache", "_cache_enabled"
DYNAMO = "torch._dynamo"  # the module, which is loaded only if the script compiles

# Optimizers, schedulers and data loaders.
OPTIMIZER_SAVE_HOOKS, STEP_WAS_CALLED = "_optimizer_state_dict_pre_hooks", "_opt_called"
WRAPPED_BY_SCHEDULER, SCHEDULERS, LOADER_ITERATOR = "_wrapped_by_lr_sched", "_schedulers", "_iterator"

# The dispatcher and its modes.
disable_current_modes = torch.utils._python_dispatch._disable_current_modes
get_current_dispatch_mode = torch.utils._python_dispatch._get_current_dispatch_mode
pop_mode_temporarily = torch.utils._python_dispatch._pop_mode_temporarily
DisableTorchDispatch, DisableFuncTorch = _C._DisableTorchDispatch, _C._DisableFuncTorch
IncludeDispatchKeyGuard, ForceDispatchKeyGuard = _C._IncludeDispatchKeyGuard, _C._ForceDispatchKeyGuard
BelowADInplaceOrView, AUTOCAST_IPU = _C._AutoDispatchBelowADInplaceOrView, _C.DispatchKey.AutocastIPU
included_keys, excluded_keys = _C._dispatch_tls_local_include_set, _C._dispatch_tls_local_exclude_set
has_kernel, has_fallback = _C._dispatch_has_kernel_for_dispatch_key, _C._dispatch_has_backend_fallback
key_for_device, registrations = _C._dispatch_key_for_device, _C._dispatch_get_registrations_for_dispatch_key
has_computed_kernel = _C._dispatch_has_computed_kernel_for_dispatch_key
function_modes: Callable[[], list[Any]] = torch.overrides._get_current_function_mode_stack
count_dispatch_modes, count_function_modes = _C._len_torch_dispatch_stack, _C._len_torch_function_stack
pop_function_mode, push_function_mode = _C._pop_torch_function_stack, _C._push_on_torch_function_stack
disabled_torch_function, get_tracing_state = _C._disabled_torch_function_impl, _C._get_tracing_state
are_functorch_transforms_active = _C._are_functorch_transforms_active

# Autocast and precision. The first four stay the originals while a conversion replaces those in `torch`.
is_autocast_enabled, set_autocast_enabled = _C.is_autocast_enabled, _C.set_autocast_enabled
get_autocast_dtype, set_autocast_dtype = _C.get_autocast_dtype, _C.set_autocast_dtype
DisableAutocast, autocast_devices = _C._DisableAutocast, _C._autocast_supported_devices
is_region_enabled: Callable[[torch.autocast], bool] = attrgetter("_enabled")

# Autograd.
FUNCTION_CLASS = "_forward_cls"
sequence_number: Callable[[torch.autograd.graph.Node], Callable[[], int]] = attrgetter("_sequence_nr")
next_sequence_number, is_fwd_grad_enabled = _C._autograd._get_sequence_nr, _C._is_fwd_grad_enabled
current_graph_task_id, current_autograd_node = _C._current_graph_task_id, _C._current_autograd_node
set_fwd_grad_enabled = torch.autograd.forward_ad._set_fwd_grad_enabled
keeps_graph = _C._autograd._get_current_graph_task_keep_graph
will_execute_node = _C._will_engine_execute_node
top_saved_tensors_hooks = _C._autograd._top_saved_tensors_default_hooks
queue_callback = torch.autograd.Variable._execution_engine.queue_callback


def has_scaled(scaler: torch.amp.GradScaler) -> bool:
    return scaler._scale is not None


# DistributedDataParallel, its reducer, and process groups.
DDP_IGNORED, JOIN_CONFIG, NCCL_TIMEOUT = "_ddp_params_and_buffers_to_ignore", "_join_config", "_timeout"
active_ddp_module: Callable[[type[DistributedDataParallel]], Module | None] = attrgetter("_active_ddp_module")
is_joining: Callable[[Module], bool] = attrgetter(f"{JOIN_CONFIG}.enable")
disabled_join_config: Callable[[], object] = join._JoinConfig.construct_disabled_join_config
register_comm_hook, assign_buckets = _dist._register_comm_hook, _dist._compute_bucket_assignment_by_size
broadcast_coalesced, get_default_store = _dist._broadcast_coalesced, _dist.distributed_c10d._get_default_store
set_default_backend = _dist.ProcessGroup._set_default_backend
register_backend = _dist.ProcessGroup._register_backend
rebuild_buckets, autograd_hook = _dist.Reducer._rebuild_buckets, _dist.Reducer._autograd_hook
remove_autograd_hooks = _dist.Reducer._remove_autograd_hooks
set_forward_pass_work_handle = _dist.Reducer._set_forward_pass_work_handle
require_manual_finalization = _dist.Reducer._set_manual_finalization_required
finalize_backward = _dist.Reducer._finalize_backward_manual


class DispatchMode(TorchDispatchMode):
    """A dispatch mode that also sees higher-order operators, instead of rejecting them."""

    supports_higher_order_operators = True

    if TYPE_CHECKING:  # PyTorch's have no annotations

        def __init__(self) -> None: ...
        def __init_subclass__(cls) -> None: ...


class Join(join.Join):
    """PyTorch's ``Join``, except that it needs no default process group."""

    def _extract_dist_info(self) -> None:
        (model,) = self._joinables
        self._process_group, self._device = model.join_process_group, model.join_device
        self._rank = self._process_group.rank()


def check_comm_hook(hook: Callable[..., object]) -> None:
    """Raises what DistributedDataParallel would for a hook with the wrong signature."""

    def fail(kind: type[Exception], message: str) -> None:
        raise kind(message)

    DistributedDataParallel._check_comm_hook(types.SimpleNamespace(_log_and_throw=fail), hook)  # type: ignore[arg-type]


def storage_use_count(storage: torch.UntypedStorage) -> int:
    return int(_C._storage_Use_Count(storage._cdata))


def gradient_hooks(tensor: Tensor) -> Hooks | None:
    return tensor_hooks(tensor) or post_accumulate_hooks(tensor)


def has_backward_hooks(module: Module) -> bool:
    """Counts those that are registered for all modules too."""
    return any((*module._get_backward_hooks(), module._get_backward_pre_hooks()))


def has_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    own = (optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks)
    return any((*own, _global_optimizer_pre_hooks, _global_optimizer_post_hooks))


def written_arguments(op: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Iterator[Any]:
    """Yields the tensors that an operator writes into. A higher-order operator has none."""
    is_mutable = hasattr(op, "is_view") and schema(op).is_mutable
    for index, argument in enumerate(schema(op).arguments if is_mutable else ()):
        if argument.alias_info is not None and argument.alias_info.is_write:
            yield from tree_leaves(args[index] if index < len(args) else kwargs.get(argument.name))


def is_in_forward_ad() -> bool:
    return torch.autograd.forward_ad._current_level >= 0


def is_fullgraph() -> bool:
    from torch._dynamo.symbolic_convert import InstructionTranslator  # importing Dynamo takes seconds

    return bool(InstructionTranslator.current_tx().one_graph)


@functools.cache
def compile_as_plain(kind: type[Tensor]) -> None:
    """Lets Dynamo trace tensors of this class as ordinary ones. A graph that takes one is not compiled.

    PyTorch's own protocol for subclasses needs inner tensors that hold the values.
    """
    from torch._dynamo.output_graph import OutputGraph
    from torch._dynamo.variables import builder

    wrap, make_fake = builder.VariableBuilder._wrap, builder.wrap_to_fake_tensor_and_record
    subclass_of, compile_graph = builder.infer_subclass_type, OutputGraph.call_user_compiler

    def wrap_as_tensor(self: Any, value: Any) -> Any:
        return self.wrap_tensor(value) if isinstance(value, kind) else wrap(self, value)

    def make_plain_fake(value: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(value, kind):
            like = torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device=value.device)
            if isinstance(value, torch.nn.Parameter):
                like = torch.nn.Parameter(like, value.requires_grad)
            value = like.requires_grad_(value.requires_grad)
        return make_fake(value, *args, **kwargs)

    def compile_unless_indirect(self: Any, graph: Any, inputs: list[Tensor]) -> Any:
        held = (*inputs, *graph.parameters(), *graph.buffers())
        return (
            graph.forward
            if any(isinstance(each, kind) for each in held)
            else compile_graph(self, graph, inputs)
        )

    builder.VariableBuilder._wrap = wrap_as_tensor  # type: ignore[method-assign]
    builder.infer_subclass_type = lambda value: None if isinstance(value, kind) else subclass_of(value)
    builder.wrap_to_fake_tensor_and_record = make_plain_fake  # type: ignore[assignment]
    OutputGraph.call_user_compiler = compile_unless_indirect  # type: ignore[assignment, method-assign]


@contextlib.contextmanager
def restoring_fp32_precision() -> Iterator[None]:
    """Undoes the block's changes to the ``allow_tf32`` flags of cuBLAS and cuDNN."""
    backends: Any = torch.backends
    with contextlib.ExitStack() as undo:
        if torch.__version__ >= "2.16.0.dev0":
            undo.callback(backends._set_fp32_precision_state, backends._get_fp32_precision_state())
        else:  # it tells each setting's value, but not whether that is inherited
            for each in (
                backends.cuda.matmul,
                backends.mkldnn.matmul,
                backends.cudnn.conv,
                backends.cudnn.rnn,
            ):
                undo.callback(setattr, each, "fp32_precision", each.fp32_precision)
            # Reading one of these older flags raises if it disagrees with the settings above.
            with contextlib.suppress(RuntimeError):
                undo.callback(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision())
            with contextlib.suppress(RuntimeError):
                undo.callback(setattr, backends.cudnn, "allow_tf32", backends.cudnn.allow_tf32)
        yield


@contextlib.contextmanager
def without_saved_tensors_hooks() -> Iterator[list[Callable[..., object]]]:
    """Suspends this thread's hooks for saved tensors, and yields their pack functions, innermost first."""
    stack = []
    while hooks := top_saved_tensors_hooks(True):
        stack.append(hooks)
        _C._autograd._pop_saved_tensors_default_hooks()
    try:
        yield [pack for pack, _ in stack]
    finally:
        for hooks in reversed(stack):
            _C._autograd._push_saved_tensors_default_hooks(*hooks)


# PyTorch's older switches for TF32, which raise once they disagree with the newer ones. Each has its answer
# for full precision.
C_FUNCTIONS = torch._C
OLD_TF32_SWITCHES = {
    "_get_cudnn_allow_tf32": False,
    "_get_cublas_allow_tf32": False,
    "_get_float32_matmul_precision": "highest",
    **dict.fromkeys(["_set_cudnn_allow_tf32", "_set_cublas_allow_tf32", "_set_float32_matmul_precision"]),
}
