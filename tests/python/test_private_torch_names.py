"""millrace/_torch.py holds PyTorch's private names: each must exist, and no other file may use one."""

import ast
import importlib.util
import operator
import re
from pathlib import Path

import pytest
import torch
import torch.utils.checkpoint
from torch import nn
from torch.distributed.algorithms.join import Joinable
from torch.nn.parallel import DistributedDataParallel

PACKAGE = Path(__file__).parents[2] / "python/millrace"
TREE = ast.parse((PACKAGE / "_torch.py").read_text())
STANDARD_LIBRARY = {"_SimpleCData", "_asdict", "_current_frames", "_exit", "_fields", "_getframe", "_replace"}


def is_private(name):
    return re.fullmatch(r"_[A-Za-z]\w*", name) is not None


def texts(tree):
    constants = (node.value for node in ast.walk(tree) if isinstance(node, ast.Constant))
    return {value for value in constants if isinstance(value, str)}


def test_every_name_can_be_imported():
    """Runs the file statement by statement, so that one failure lists all the names that are gone."""
    scope, broken = {}, []
    for statement in TREE.body:
        try:
            exec(compile(ast.Module([statement], []), "_torch.py", "exec"), scope)
        except (ImportError, AttributeError, NameError) as error:
            broken.append(f"_torch.py:{statement.lineno}: {error}")
    assert broken == []
    assert importlib.util.find_spec(scope["DYNAMO"])


class Identity(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        return x.clone()


def stepped_scheduler():
    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters())
    scheduler = torch.optim.lr_scheduler.ChainedScheduler([torch.optim.lr_scheduler.StepLR(optimizer, 1)])
    optimizer.step()
    return scheduler


def custom_op():
    return torch.library.custom_op(
        "private_names::copy", torch.clone, mutates_args=(), schema="(Tensor x) -> Tensor"
    )


def compiled_module():
    return torch.compile(nn.Identity(), backend="eager")


def shape_environment():
    from torch.fx.experimental.symbolic_shapes import ShapeEnv

    return ShapeEnv


class Member(Joinable):
    join_hook = join_device = join_process_group = None

    def __init__(self):
        super().__init__()


# The attributes that _torch.py names by a string, and an object that must have them.
OWNERS = {
    "_opname _schema": lambda: torch.ops.aten.mm.default,
    "_init_fn _backward_fn _setup_context_fn": custom_op,
    "_suppress_guards_tls": shape_environment,
    "_version _base _backward_hooks _post_accumulate_grad_hooks": lambda: torch.ones(1),
    "_cdata": lambda: torch.ones(1).untyped_storage(),
    "_is_param": lambda: nn.Parameter(torch.ones(1).as_subclass(type("Subclass", (torch.Tensor,), {}))),
    "_parameters _buffers _modules _non_persistent_buffers_set _call_impl _compiled_call_impl": nn.Identity,
    "_forward_pre_hooks _forward_hooks _backward_pre_hooks _backward_hooks": nn.Identity,
    "_apply _load_from_state_dict _load_state_dict_pre_hooks": nn.Identity,
    "_initialize_hook": lambda: nn.LazyLinear(1),
    "_orig_mod": compiled_module,
    "_init_flat_weights": lambda: nn.RNNBase,
    "_checkpoint_without_reentrant_generator_impl": lambda: torch.utils.checkpoint,
    "_cast": lambda: torch.amp.autocast_mode,
    "_detect_is_causal_mask": lambda: nn.modules.transformer,
    "_cache _cache_enabled": lambda: nn.utils.parametrize,
    "_is_fastpath_enabled": lambda: torch.backends.mha,
    "_optimizer_state_dict_pre_hooks _opt_called": lambda: stepped_scheduler().optimizer,
    "_wrapped_by_lr_sched": lambda: stepped_scheduler().optimizer.step,
    "_schedulers": stepped_scheduler,
    "_iterator": lambda: torch.utils.data.DataLoader([]),
    "_enabled": lambda: torch.autocast("cpu"),
    "_forward_cls _sequence_nr": lambda: Identity.apply(torch.ones(1, requires_grad=True)).grad_fn,
    "_active_ddp_module": lambda: DistributedDataParallel,
    "_ddp_params_and_buffers_to_ignore": lambda: (
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model := nn.Identity(), [])
        or model
    ),
    "_join_config.enable _join_config": Member,
    "_get_cudnn_allow_tf32 _get_cublas_allow_tf32 _get_float32_matmul_precision": lambda: torch._C,
    "_set_cudnn_allow_tf32 _set_cublas_allow_tf32 _set_float32_matmul_precision": lambda: torch._C,
    "_timeout": lambda: torch.distributed.ProcessGroupGloo._Options,
}


@pytest.mark.parametrize("names", OWNERS)
def test_attributes_exist(names):
    operator.attrgetter(*names.split())(OWNERS[names]())


def test_every_attribute_has_an_owner():
    assert set(filter(is_private, texts(TREE))) - {"_global"} <= set(" ".join(OWNERS).split())


def test_functions_work():
    from millrace import _torch

    tensor = torch.ones(1)
    assert _torch.storage_use_count(tensor.untyped_storage()) == 2
    assert not _torch.has_backward_hooks(nn.Identity())
    assert not _torch.has_step_hooks(stepped_scheduler().optimizer)
    assert not _torch.is_in_forward_ad()
    with pytest.raises(TypeError, match="callable"):
        _torch.check_comm_hook(None)
    with torch.autograd.graph.saved_tensors_hooks(abs, abs), torch.autograd.graph.saved_tensors_hooks(id, id):
        with _torch.without_saved_tensors_hooks() as hooks:
            assert (hooks, _torch.top_saved_tensors_hooks(True)) == ([id, abs], None)
        assert _torch.top_saved_tensors_hooks(True) == (id, id)


def names_defined(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, ast.Attribute) and getattr(node.value, "id", "") == "self":
            yield node.attr


def private_names_used(tree, own, listed):
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for path in (
                f"{getattr(node, 'module', None) or ''}.{each.name}".strip(".") for each in node.names
            ):
                if path.startswith("torch.") and any(map(is_private, path.split("."))):
                    yield node.lineno, path
        elif isinstance(node, ast.Attribute) and is_private(node.attr):
            owner = ast.unparse(node.value)
            is_foreign = node.attr not in own or node.attr in listed or owner.partition(".")[0] == "torch"
            if is_foreign and owner not in ("self", "cls", "aten", "torch.ops.aten"):
                yield node.lineno, node.attr
        elif isinstance(node, ast.Constant) and node.value in listed:
            yield node.lineno, node.value


def test_other_files_use_none():
    trees = {file: ast.parse(file.read_text()) for file in PACKAGE.rglob("*.py") if file.name != "_torch.py"}
    own = STANDARD_LIBRARY.union(*map(names_defined, trees.values()))
    listed = set(filter(is_private, texts(TREE)))
    found = [
        f"{file.relative_to(PACKAGE)}:{line}: {name}"
        for file, tree in trees.items()
        for line, name in private_names_used(tree, own, listed)
    ]
    assert found == [], "move these into millrace/_torch.py"
