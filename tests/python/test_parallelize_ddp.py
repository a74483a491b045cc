"""`parallelize` in the place of DistributedDataParallel. All scenarios share one pair of processes."""

import contextlib
import copy
import gc
import json
import os
import pickle
import subprocess
import sys
import tempfile
import types
import warnings
import weakref
from concurrent.futures import ThreadPoolExecutor

import mock_device
import pytest
import torch
import torch.distributed as dist
from ddp_programs import Program
from parallelizing import STAGES, STRICT, Net, mlp, randn, state_of
from torch import nn
from torch.distributed.algorithms import Join
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

import millrace
from millrace._parallel import world

RANK = int(os.environ.get("RANK", 0))
WITHOUT_GROUP, WITH_GROUP = [], []


def scenario(kind):
    return lambda function: kind.append(function) or function


def parallelize(model, **options):
    return millrace.parallelize(model, **{"parallel": STAGES, "verbose": False} | options)


def batch(rank=RANK, dtype=torch.float64):
    return torch.randn(6, 4, generator=torch.Generator().manual_seed(rank)).to(dtype)


def assert_averages(model, loss_of, ranks=(0, 1)):
    """Compares one backward pass with the mean of a plain copy's over the batches of `ranks`."""
    plain = copy.deepcopy(model)
    for each in (model, plain):
        each.zero_grad()
    loss_of(model, RANK).backward()
    for rank in ranks:
        (loss_of(plain, rank) / 2).backward()
    found, expected = state_of(model)[1], state_of(plain)[1]
    assert any(gradient is not None for gradient in expected.values())
    for gradients in (found, expected):
        for name, gradient in gradients.items():
            gradients[name] = None if gradient is None else (gradient.is_sparse, gradient.to_dense().cpu())
    assert_close(found, expected)


def squares(model, rank):
    return model(batch(rank, next(model.parameters()).dtype)).square().sum()


def assert_equal_in_both(tensors):
    for tensor in tensors:
        dist.broadcast(first := tensor.detach().clone(), 0)
        assert torch.equal(first, tensor)


@contextlib.contextmanager
def in_python():
    with nn.modules.module.register_module_forward_pre_hook(lambda *_: None):
        yield


@scenario(WITHOUT_GROUP)
def no_default_group():
    model = parallelize(mlp(), train=STRICT)
    assert_averages(model, squares)
    model.register_comm_hook(model.process_group, default_hooks.allreduce_hook)
    with model.join():
        if RANK == 1:
            assert_averages(model, squares, ranks=[1])
    assert not dist.is_initialized()


@scenario(WITHOUT_GROUP)
def sync_batch_norm_never_uses_local_statistics():
    model = parallelize(mlp(nn.BatchNorm1d(6)))
    model(batch())
    nn.SyncBatchNorm.convert_sync_batchnorm(model)
    with pytest.raises(millrace.Error, match="SyncBatchNorm needs GPUs"):
        model(batch())
    assert_close(model.eval()(batch()), copy.deepcopy(model)(batch()))


@scenario(WITHOUT_GROUP)
def quantized_weights_are_those_of_process_0():
    def make(seed):
        torch.manual_seed(seed)
        middle = nn.Linear(256, 256).requires_grad_(False)  # its codes fill a read-only mapping
        return nn.Sequential(nn.Linear(4, 256), middle, nn.Linear(256, 3)).double()

    expected = make(0)[1].weight
    model = parallelize(make(RANK), train=STRICT, quantize="int8")
    assert_close(model[1].weight.clone(), expected, rtol=0, atol=0.004 * float(expected.abs().max()))
    assert_averages(model, squares)


class ThroughHost(dist.ProcessGroup):
    """Takes NCCL's part for the mock device, which Gloo refuses."""

    def __init__(self, gloo):
        super().__init__(gloo.rank(), gloo.size())
        self.gloo = gloo

    def run(self, name, tensors, *options):
        on_host = tensors[0].cpu()
        getattr(self.gloo, name)([on_host], *options).wait()
        tensors[0].copy_(on_host)
        future = torch.futures.Future()
        future.set_result(tensors)
        return torch._C._distributed_c10d._create_work_from_future(future)

    def allreduce(self, tensors, *options):
        return self.run("allreduce", tensors, *options)

    def broadcast(self, tensors, *options):
        return self.run("broadcast", tensors, *options)


@scenario(WITHOUT_GROUP)
def later_move_to_a_device():
    def loss_of(model, rank):
        return model(batch(rank, torch.float32).to(model[0].weight.device)).square().sum()

    model = parallelize(mlp().float(), parallel={"workers": 1}, train=STRICT)
    assert_averages(model, loss_of)
    staged = ThroughHost(model.process_group)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world.Group, "for_tensors", lambda *_: staged)
        model.to(f"{mock_device.NAME}:0")
        for _ in range(2):
            assert_averages(model, loss_of)
    assert not model[0].weight.grad.is_cpu
    assert_averages(model.cpu(), loss_of)


@scenario(WITH_GROUP)
def pipelines_on_devices():
    """Process 1 would place the layers differently, because its second device seems slow."""

    def loss_of(model, rank):
        return model(batch(rank)).square().sum()

    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(8))).double()
    speeds = {"level": [{"size": 2, "bandwidth_bytes_per_s": 1e10, "latency_s": 0}]}
    speeds |= {"device": {"relative_speed": [1, 0.1 if RANK else 1], "memory_bytes": 1e9}}
    staged = ThroughHost(dist.group.WORLD)
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file, pytest.MonkeyPatch.context() as patch:
        json.dump({"artifact": "cluster", "version": 1} | speeds, file)
        file.flush()
        patch.setattr(world.Group, "for_tensors", lambda *_: staged)
        parallelize(model, devices="all", parallel={"cluster": file.name}, train=STRICT)
        assert_equal_in_both([torch.tensor([each.device.index for each in model.parameters()])])
        for _ in range(3):
            assert_averages(model, loss_of)
    assert millrace.explain(model).stages == 3
    millrace.release(model)


@scenario(WITH_GROUP)
def random_programs():
    def ddp(model, skips):
        return DistributedDataParallel(model, find_unused_parameters=skips)

    full = os.environ.get("MILLRACE_FULL") == "1"
    for seed in range(100 if full else 20):
        converts = seed % 20 == 0  # which takes much longer
        with contextlib.nullcontext() if converts else in_python():
            expected = Program(seed, ddp).run(20)
            program = Program(seed, lambda model, _: parallelize(model))
            for step, (found, right) in enumerate(zip(program.run(20), expected, strict=True)):
                names = [name for name, _ in expected[: step + 1]]
                assert_close(found[1], right[1], msg=lambda text, at=(seed, names): f"seed {at}: {text}")
        assert (millrace.explain(program.model).native_share > 0) == converts
        millrace.release(program.model)


@scenario(WITH_GROUP)
def unused_parameters():
    model = parallelize(Net(lambda self, x, head: getattr(self, head)(self.a(x)), idle=nn.Linear(1, 1)))
    for heads in ("bc", "bb"):
        assert_averages(model, lambda each, rank, heads=heads: each(batch(rank), heads[rank]).square().sum())


@scenario(WITH_GROUP)
def one_backward_pass_per_output():
    def passes(model, rank):
        first, second = model(batch(rank))
        (first.square().sum() * (1 if hasattr(model, "no_sync") else 0.5)).backward(retain_graph=True)
        return second.square().sum()

    def towers(self, x):
        return self.b(self.a(x).detach()), self.c(self.a(x))

    def trunk(self, x):
        return self.b(hidden := self.a(x)), self.c(hidden)

    for forward in (towers, trunk):
        model = parallelize(Net(forward), train=STRICT)
        with warnings.catch_warnings():
            warnings.filterwarnings("error", ".*a second backward pass")
            assert_averages(model, passes)
            model.zero_grad(set_to_none=False)
            passes(model, RANK).backward()
        assert_equal_in_both(each.grad for each in model.parameters())


@scenario(WITH_GROUP)
def later_unfreezing():
    model = mlp()
    model[0].requires_grad_(False)
    assert_averages(parallelize(model, train=STRICT), squares)
    assert_averages(model.requires_grad_(), squares)
    model[2].requires_grad_(False)
    assert_averages(model, squares)
    assert_averages(parallelize(mlp().requires_grad_(False)).requires_grad_(), squares)


@scenario(WITH_GROUP)
def later_change_of_dtype():
    model = parallelize(mlp())
    for _ in range(2):
        assert_averages(model, squares)
    assert_averages(model.float(), squares)
    if RANK == 0:  # as to save it
        model.double().float()
    assert_averages(model, squares)


@scenario(WITH_GROUP)
def replaced_parameters():
    model = parallelize(mlp())
    assert_averages(model, squares)
    torch.manual_seed(RANK)
    model.module[2] = nn.Linear(6, 5).double()
    model(batch())
    assert_equal_in_both(model.parameters())
    assert_averages(model, squares)
    model[2] = nn.Linear(6, 5 + RANK).double()
    with pytest.raises(millrace.Error, match="different parameters"):
        model(batch())
    model = parallelize(mlp())
    model[0].requires_grad_(RANK == 0)
    with pytest.raises(millrace.Error, match="different trained parameters"):
        squares(model, RANK).backward()


@scenario(WITH_GROUP)
def calls_of_submodules():
    def parts(model, rank):
        return model[3](model[1](model[0](batch(rank)))).square().sum()

    model = parallelize(mlp(nn.BatchNorm1d(6)))
    for loss_of in (parts, squares, parts, lambda each, rank: each.forward(batch(rank)).sum()):
        loss = loss_of(model, RANK)
        model.zero_grad()
        loss.backward()
        assert_equal_in_both(each.grad for each in model.parameters())
    assert_equal_in_both(model.buffers())
    assert_averages(parallelize(nn.Linear(4, 2).double()), lambda each, rank: each.forward(batch(rank)).sum())


@scenario(WITH_GROUP)
def submodules_of_module_keep_their_gradients():
    def is_averaged(output):
        model.zero_grad()
        output.square().sum().backward()
        dist.all_reduce(total := model[0].bias.grad.clone())
        return torch.allclose(total, 2 * model[0].bias.grad)

    with in_python():
        model = parallelize(mlp())
        first, holder = model.module[0], types.SimpleNamespace(parts=list(model.module.children()))
        direct = model[0]
        assert first is direct and not is_averaged(first.forward(batch()))
        assert is_averaged(model[0](batch()))
        assert not is_averaged(first(batch()))
        assert is_averaged(direct(batch()))
        assert not is_averaged((lambda: holder.parts[0](batch()))())
        assert not is_averaged((lambda part: part(batch()))(first))
        assert is_averaged(next(part(batch()) for _ in "1" for part in model))
        assert is_averaged(getattr(model, str(0))(batch()))
        assert is_averaged(model(batch()))


@scenario(WITH_GROUP)
def large_buffers():
    def script(wrap):
        torch.manual_seed(RANK)
        inner = Net(quantizer)
        for name in ("codes", "table"):
            inner.register_buffer(name, randn(1 << 15, 6))
        model, outputs = wrap(inner), []
        for step in range(3):
            inner.table.data[0] += (RANK + 1) * (step == 1)
            outputs.append(model.train()(randn(6, 4)))
            outputs[-1].sum().backward()
            with torch.no_grad():
                outputs.append(model.eval()(batch(0)))
        return outputs, inner.state_dict()

    def quantizer(self, x):
        hidden = self.a(x)
        if self.training:
            self.codes.data.lerp_(hidden.detach().mean(0), 0.5)
        return self.b(hidden - self.codes[0]) + self.c(hidden + self.table[0])

    with in_python():
        assert_close(script(parallelize), script(DistributedDataParallel))


@scenario(WITH_GROUP)
def activation_checkpoints():
    def shared(self, x, reentrant):
        hidden = self.a(x)
        return sum(checkpoint(self.b, hidden * scale, use_reentrant=reentrant) for scale in (1, 2))

    def whole(model, rank):
        return checkpoint(model, batch(rank).requires_grad_(), use_reentrant=True).square().sum()

    for reentrant in (True, False):
        model = parallelize(Net(shared))
        for _ in range(2):
            assert_averages(model, lambda each, rank, way=reentrant: each(batch(rank), way).square().sum())
    model = parallelize(mlp())
    for loss_of in (squares, whole):
        assert_averages(model, loss_of)


@scenario(WITH_GROUP)
def sparse_gradients():
    def lookups(self, rank, both):
        rows = torch.tensor([rank, 3])
        loss = F.embedding(rows, self.a.weight, sparse=True).square().sum()
        return loss + self.table(rows).square().sum() if both or rank else loss

    model = parallelize(
        Net(lookups, table=nn.Embedding(5, 2, sparse=True), idle=nn.Embedding(2, 2, sparse=True))
    )
    for both in (True, False):
        assert_averages(model, lambda each, rank, both=both: each(rank, both))


@scenario(WITH_GROUP)
def gradient_hooks_run_before_the_reduction():
    model = parallelize(mlp())
    model[2].bias.register_post_accumulate_grad_hook(lambda bias: bias.grad.fill_(RANK) is None or None)
    squares(model, RANK).backward()
    assert model[2].bias.grad.tolist() == [0.5] * 3


@scenario(WITH_GROUP)
def reduction_overlaps_with_the_backward_pass():
    def hook(events, bucket):
        events.append("bucket")
        return default_hooks.allreduce_hook(None, bucket)

    model, events = parallelize(mlp(), train=STRICT), []
    model.register_comm_hook(events, hook)
    for _ in range(2):
        x = batch().requires_grad_()
        x.register_hook(lambda _: events.append("earlier layer"))
        model(x.sin()).sum().backward()
    assert events == ["bucket", "earlier layer"] * 2
    with pytest.raises(RuntimeError, match="only be called once"):
        model.register_comm_hook(events, hook)
    with pytest.raises(TypeError, match="must be callable"):
        model.register_comm_hook(None, None)


@scenario(WITH_GROUP)
def buckets_are_those_of_ddp():
    def hook(events, bucket):
        events.append([tuple(each.shape) for each in bucket.parameters()])
        return default_hooks.allreduce_hook(None, bucket)

    def script(wrap):
        torch.manual_seed(RANK)
        model, events = wrap(mlp(nn.Linear(6, 400), nn.Linear(400, 400), nn.Linear(400, 6))), []
        model.register_comm_hook(events, hook)
        model.module[0].weight.register_hook(lambda _: events.append("first layer"))
        for _ in range(3):
            squares(model, RANK).backward()
        return events, state_of(model.module)

    with in_python():
        (events, found), (right_events, right) = script(parallelize), script(DistributedDataParallel)
    assert events == right_events and events[-2] == "first layer" and (400, 400) in events[-3]
    assert_close(found, right)


@scenario(WITH_GROUP)
def two_models_in_one_backward_pass():
    first, second = parallelize(mlp(outputs=4)), parallelize(mlp())
    for _ in range(2):
        assert_averages(nn.Sequential(first, second), squares)


@scenario(WITH_GROUP)
def hooks_and_optimizers_with_state():
    def script(wrap):
        torch.manual_seed(RANK)
        model = wrap(mlp(nn.Linear(6, 6)))
        power = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2, min_compression_rate=0.1)
        model.register_comm_hook(power, powerSGD_hook.powerSGD_hook)
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.01)
        with Join([model, optimizer]):
            for _ in range(4 + RANK):
                optimizer.zero_grad()
                model(randn(6, 4)).square().sum().backward()
                optimizer.step()
        return model.module.state_dict()

    with in_python():  # PowerSGD's random draws follow the order in which gradients arrive
        assert_close(script(parallelize), script(DistributedDataParallel))


@scenario(WITH_GROUP)
def one_process_evaluates_alone():
    model = parallelize(mlp(nn.BatchNorm1d(6)))
    for rank, gradients in ((0, False), (1, False), (0, True)):
        squares(model.train(), RANK).backward()
        if rank == RANK:
            with torch.set_grad_enabled(gradients):
                model.eval()(batch())
        dist.barrier()
    for _ in range(2):  # process 0 stays in evaluation mode
        squares(model, RANK).backward()
        assert_equal_in_both(each.grad for each in model.parameters())


@scenario(WITH_GROUP)
def failed_and_repeated_backward_passes():
    model, x = parallelize(mlp(nn.BatchNorm1d(6))), batch().requires_grad_()
    if RANK == 1:
        with pytest.raises(RuntimeError, match="shapes"):
            model(randn(6, 5))
    x.register_hook(lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        model(x.sin()).sum().backward()
    assert_averages(model, squares)
    first, second = squares(model, RANK), squares(model, RANK)
    first.backward()
    with pytest.warns(UserWarning, match="a second backward pass"):
        second.backward()


@scenario(WITH_GROUP)
def unwrapping_copies_and_release():
    model = parallelize(mlp())
    assert_averages(model, squares)
    names, expected = set(vars(mlp())), model(batch()).detach()
    assert list(model.state_dict()) == list(model.module.state_dict()) == list(mlp().state_dict())
    assert model.module[0] is model[0] and not hasattr(model.module, "module")
    for each in (model, model.module):
        for plain in (copy.deepcopy(each), pickle.loads(pickle.dumps(each))):
            assert set(vars(plain)) == names and not plain._load_state_dict_pre_hooks
    gc.disable()
    parallelized, model, each = weakref.ref(model), model.module, None
    assert parallelized() is None
    assert_close(model(batch()), expected)
    weight = weakref.ref(model[0].weight)
    del model
    gc.enable()
    gc.collect()
    assert weight() is None
    millrace.release(model := parallelize(mlp()))
    assert set(vars(model)) == names and not model._load_state_dict_pre_hooks
    model(batch()).sum().mul(RANK).backward()
    assert model[2].bias.grad.tolist() == [6.0 * RANK] * 3


@scenario(WITH_GROUP)
def processes_divide_the_cores_that_they_share():
    def workers():
        model = parallelize(mlp(), parallel=None)
        return millrace._parallel.attachment_of(model).runtime.layout.workers

    cores = millrace._native.share_of_cores([])
    assert workers() == max(1, cores // 2)
    with pytest.MonkeyPatch.context() as patch:  # as if the other were on another host
        own = millrace._native.usable_cores_id()
        patch.setattr(millrace._native, "usable_cores_id", lambda: f"elsewhere-{own}" if RANK else own)
        assert workers() == cores


def main(names):
    mock_device.load()
    warnings.showwarning = lambda *_: None  # Join resets the filters
    for scenarios in (WITHOUT_GROUP, WITH_GROUP):
        if scenarios is WITH_GROUP:
            dist.init_process_group("gloo")
        for function in scenarios:
            if not names or function.__name__ in names:
                function()
                print(function.__name__, flush=True)
    dist.destroy_process_group()


def run_pair(*names):
    """Acts as torchrun's agents, one of which has restarted. Returns what the two processes print."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True)
    common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(store.port), "WORLD_SIZE": "2"}
    common |= {"TORCHELASTIC_RUN_ID": "test", "TORCHELASTIC_USE_AGENT_STORE": "True"}
    common |= {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    with contextlib.ExitStack() as stack:
        processes, outputs = [], [stack.enter_context(tempfile.TemporaryFile("w+")) for _ in range(2)]
        for rank, output in zip("01", outputs, strict=True):
            variables = os.environ | common | {"RANK": rank, "TORCHELASTIC_RESTART_COUNT": rank}
            command = [sys.executable, __file__, *names]
            processes.append(subprocess.Popen(command, env=variables, stdout=output, stderr=output))
            stack.callback(processes[-1].wait)
            stack.callback(processes[-1].kill)
        with contextlib.suppress(subprocess.TimeoutExpired):
            for process in processes:
                process.wait(timeout=900)
        return [(output.seek(0), output.read())[1] for output in outputs], [each.poll() for each in processes]


@pytest.fixture(scope="module")
def pair():
    return run_pair()


@pytest.mark.parametrize("name", [function.__name__ for function in WITHOUT_GROUP + WITH_GROUP])
def test_scenario(pair, name):
    assert all(name in output.splitlines() for output in pair[0]), "\n".join(pair[0])


def test_both_processes_exit_cleanly(pair):
    assert pair[1] == [0, 0], "\n".join(pair[0])


def test_processes_agree_on_a_new_prefix_whatever_the_store_holds():
    store = dist.HashStore()
    store.set("millrace/asking/2", "millrace/of-a-lost-process")
    with ThreadPoolExecutor(3) as pool:
        found = list(
            pool.map(lambda rank: [world.agree_on_prefix(store, rank, 3) for _ in range(5)], range(3))
        )
    assert found[0] == found[1] == found[2] and len(set(found[0])) == 5


@pytest.mark.parametrize(
    ("launcher", "variables"),
    [
        ("srun", {"SLURM_PROCID": "1", "SLURM_NTASKS": "2"}),
        ("mpirun", {"OMPI_COMM_WORLD_RANK": "1", "OMPI_COMM_WORLD_SIZE": "2"}),
        ("mpiexec", {"PMI_RANK": "1", "PMI_SIZE": "2"}),
        ("a launcher", {"RANK": "1", "WORLD_SIZE": "2"}),
        (None, {"SLURM_PROCID": "0", "SLURM_NTASKS": "1"}),
        (None, {"SLURM_PROCID": "0", "SLURM_NTASKS": "2", "ENVIRONMENT": "BATCH"}),
        (None, {"RANK": "none"}),
    ],
)
def test_tasks_without_a_process_group_train_alone_and_are_told(launcher, variables, monkeypatch):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        model = parallelize(mlp())
    told = [str(each.message).split(", but each trains alone")[0] for each in caught]
    assert told == ([f"millrace: {launcher} started 2 processes"] if launcher else [])
    assert not hasattr(model, "no_sync")
    millrace.release(model)


if __name__ == "__main__":
    main(sys.argv[1:])
