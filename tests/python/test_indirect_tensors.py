"""Every tensor without memory of its own keeps the contract of millrace/_tensors/indirect.py."""

import copy
import ctypes
import io
import pickle
from multiprocessing.reduction import ForkingPickler

import accelerate
import pytest
import safetensors.torch
import torch
from hosting import HOSTS, LanguageModel, cluster, remote_devices, tokens, train_step  # noqa: F401
from quantizing import random_weight
from torch import nn
from torch.testing import assert_close

import millrace
from millrace._convert.weights.stored import open_safetensors
from millrace._convert.weights.unread import UnreadTensor
from millrace._parallel.calls.deferred import DeferredTensor
from millrace._quantized import codes_of
from millrace._remote import moves
from millrace._tensors.indirect import IndirectTensor

pytestmark = pytest.mark.usefixtures("isolated")

SHAPE = (160, 128)  # large enough for a temporary file
WEIGHTS = ["handle", "quantized", "quantized on a worker", "unread"]
of_weights = pytest.mark.parametrize("kind", WEIGHTS)


@pytest.fixture(params=[*WEIGHTS, "deferred"])
def kind(request):
    return request.param


@pytest.fixture
def make(kind, cluster):  # noqa: F811
    """Makes a frozen tensor of this kind, and an ordinary one with its values."""

    def make_pair():
        values = torch.randn(SHAPE).half().float()
        if kind == "deferred":
            tensor = DeferredTensor(values, values.clone)
        elif kind == "unread":
            safetensors.torch.save_file({"weight": values.half()}, file := f"{values.sum()}.safetensors")
            tensor = nn.Parameter(UnreadTensor.of(open_safetensors(file)["weight"], torch.float32), False)
        elif kind == "handle":
            tensor = nn.Parameter(values / 2, False)
        else:
            tensor, values = random_weight("nf4", SHAPE)
        if kind in ("handle", "quantized on a worker"):
            assert not moves.move(cluster, [moves.Move(codes_of(tensor), cluster.devices[1])])
        if kind == "handle":
            tensor.mul_(2)  # now only the worker has the values
        assert isinstance(tensor, IndirectTensor)
        return tensor, values

    return make_pair


def at_address(address, like):
    count = 1 + sum((size - 1) * stride for size, stride in zip(like.shape, like.stride(), strict=True))
    memory = bytearray(ctypes.string_at(address, 4 * count))
    return torch.frombuffer(memory, dtype=torch.float32).as_strided(like.shape, like.stride())


def saved_and_loaded(thing):
    torch.save(thing, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def assigned(tensor):
    target = nn.Parameter(torch.empty(1))
    target.data = tensor
    return target.detach()


READERS = {
    "data": lambda t: t.data,
    "assigned to data": assigned,
    "data_ptr": lambda t: at_address(t.data_ptr(), t),
    "const_data_ptr": lambda t: at_address(t.const_data_ptr(), t),
    "storage": lambda t: torch.empty(0).set_(t.untyped_storage(), t.storage_offset(), t.shape, t.stride()),
    "numpy": lambda t: torch.tensor(t.numpy()),
    "array": lambda t: torch.tensor(t.__array__()),
    "tolist": lambda t: torch.tensor(t.tolist()),
    "dlpack": lambda t: torch.from_dlpack(t, copy=True),
    "copy": copy.copy,
    "deepcopy": copy.deepcopy,
    "pickle": lambda t: pickle.loads(pickle.dumps(t)),
    "multiprocessing": lambda t: pickle.loads(ForkingPickler.dumps(t)),
    "trained parameter": lambda t: nn.Parameter(t.data),
    "torch.save": saved_and_loaded,
    "safetensors": lambda t: safetensors.torch.load(safetensors.torch.save({"t": t.contiguous()}))["t"],
}
VIEWS = [lambda t: t, torch.t, lambda t: t[3:7], lambda t: t[5], lambda t: t[2:, 5:9], lambda t: t[1, 2]]


@pytest.mark.parametrize("reader", READERS)
def test_every_reader_finds_the_values(make, reader):
    for view in VIEWS:
        tensor, values = make()
        assert READERS[reader](view(tensor)).tolist() == view(values).tolist()


def test_pointers_and_storages_agree(make):
    tensor, values = make()
    alias, part = tensor.detach(), tensor[2:, 5:9]
    assert tensor.untyped_storage().nbytes() == values.nbytes
    assert tensor.data_ptr() == tensor.untyped_storage().data_ptr() == alias.data_ptr()
    assert part.data_ptr() == part.untyped_storage().data_ptr() + 4 * part.storage_offset()
    assert f"{tensor[1, 2]:.3f}" == f"{values[1, 2]:.3f}"


WRITERS = {
    "pointer": lambda t: ctypes.memset(t.data_ptr(), 0, t.nbytes),
    "storage": lambda t: t.untyped_storage().fill_(0),
    "dlpack": lambda t: torch.from_dlpack(t).zero_(),
    "apply_": lambda t: t.apply_(lambda _: 0),
    "data": lambda t: t.data.zero_(),
    "alias": lambda t: copy.copy(t).zero_(),
    "numpy": lambda t: t.numpy().fill(0),
}


@pytest.mark.parametrize("writer", WRITERS)
def test_a_write_arrives_or_raises(make, kind, writer):
    tensor, values = make()
    if "quantized" in kind or (kind == "handle" and writer in ("numpy", "dlpack")):
        with pytest.raises((millrace.Error, ValueError, BufferError), match=r"dequantize|read-only|copy"):
            WRITERS[writer](tensor), tensor.sum()
        assert torch.equal(tensor, values) and torch.equal(READERS["data_ptr"](tensor), values)
    else:
        WRITERS[writer](tensor)
        assert not tensor.any()


def test_cpp_code_gets_the_values_or_an_error(make):
    tensor, values = make()
    try:
        found = torch.from_dlpack(torch.to_dlpack(tensor))
    except RuntimeError as error:
        assert "C++ code cannot read" in str(error)
    else:
        assert torch.equal(found, values)


@of_weights
@pytest.mark.parametrize("reader", ["copy", "deepcopy", "pickle"])
def test_a_copy_of_a_parameter_keeps_its_attributes(make, reader):
    weight, _ = make()
    weight.group, own_class = "decay", type(weight)
    found = READERS[reader](weight)
    assert isinstance(found, nn.Parameter) and not found.requires_grad and found.group == "decay"
    assert type(found) is (nn.Parameter if reader == "pickle" else own_class)


@of_weights
def test_data_can_be_replaced_by_any_tensor(make):
    for source, values in (make(), random_weight("int8", SHAPE), (torch.ones(3), torch.ones(3))):
        weight, _ = make()
        weight.data = source
        assert isinstance(weight, nn.Parameter) and torch.equal(weight, values)


def tied_model(weight):
    model = nn.Sequential(nn.Embedding(*SHAPE), nn.Linear(*SHAPE[::-1]))
    model[0].weight = model[1].weight = weight
    return model


@of_weights
def test_savers_find_ties_and_load_their_own_files(make):
    weight, values = make()
    model, accelerator = tied_model(weight), accelerate.Accelerator(cpu=True)
    state = saved_and_loaded(model.state_dict())
    assert state["0.weight"].data_ptr() == state["1.weight"].data_ptr()
    safetensors.torch.save_model(model, "model.safetensors")
    accelerator.prepare(model)
    accelerator.save_state("state")
    accelerator.save_model(model, "saved")
    for folder in (".", "state", "saved"):
        stored = safetensors.torch.load_file(f"{folder}/model.safetensors")
        assert_close(stored, {"0.weight": values, "1.bias": state["1.bias"]}, rtol=0, atol=0)
    model[1].bias.data.zero_()
    accelerator.load_state("state")
    accelerate.state.AcceleratorState._reset_state(True)
    assert all(torch.equal(each, state[name]) for name, each in model.state_dict().items())


@pytest.fixture
def fresh_compiler():
    torch.compiler.reset()
    yield
    torch.compiler.reset()


@pytest.mark.usefixtures("fresh_compiler")
@pytest.mark.parametrize("fullgraph", [False, True])
def test_a_compiled_function_takes_it(make, kind, fullgraph):
    @torch.compile(fullgraph=fullgraph, backend=lambda graph, _: compiled.append(graph) or graph.forward)
    def product(x, weight):
        return (x @ weight.T).tanh() + weight.data.mean()

    (tensor, values), x, compiled = make(), torch.randn(3, SHAPE[1]), []
    assert_close(torch.tensor(product(x, tensor).tolist()), product(x, values), rtol=1e-4, atol=1e-4)
    assert len(compiled) == (2 if kind == "unread" else 1)  # only ordinary tensors get the backend


@of_weights
@pytest.mark.usefixtures("fresh_compiler")
def test_a_compiled_module_has_the_gradients(make):
    weight, values = make()
    models, gradients = [tied_model(weight), tied_model(nn.Parameter(values, False))], []
    for model, call in zip(
        models, [torch.compile(models[0], fullgraph=True, backend="aot_eager"), models[1]], strict=True
    ):
        model[1].bias.data.zero_()
        call(torch.arange(5)).square().mean().backward()
        gradients.append(torch.tensor(model[1].bias.grad.tolist()))
    assert_close(*gradients)


@pytest.mark.usefixtures("fresh_compiler", "cluster")
def test_a_compiled_optimizer_updates_the_weights_on_their_workers():
    plain, batch = LanguageModel(3), tokens()
    placed = millrace.parallelize(copy.deepcopy(plain), hosts=HOSTS, verbose=False)
    for model in (plain, placed):
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
        if model is placed:
            optimizer.step = torch.compile(optimizer.step, backend="aot_eager")
        for _ in range(3):
            train_step(model, optimizer, batch)
    assert remote_devices(each["momentum_buffer"] for each in optimizer.state.values())
    millrace.release(placed)
    assert_close(placed.state_dict(), plain.state_dict())


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("entry", ["parallelize", "Trainer"])
def test_a_copy_of_a_placed_model_trains_without_its_hosts(entry):
    plain, batch = LanguageModel(3), tokens()
    placed = millrace.parallelize(copy.deepcopy(plain), hosts=HOSTS, verbose=False)
    twin, options = copy.deepcopy(placed), {"parallel": {"stages": 2}, "verbose": False}
    assert remote_devices(twin.parameters())
    optimizer = torch.optim.SGD(twin.parameters(), 0.1)
    if entry == "Trainer":
        with millrace.Trainer(twin, optimizer, **options) as trainer:
            trainer.step(batch)
    else:
        train_step(millrace.parallelize(twin, train={"fallback": "error"}, **options), optimizer, batch)
    train_step(plain, torch.optim.SGD(plain.parameters(), 0.1), batch)
    assert_close(twin.state_dict(), plain.state_dict())
    millrace.release(placed), millrace.release(twin)


@pytest.mark.usefixtures("cluster")
def test_a_model_that_shares_the_weights_of_a_placed_one_runs_in_python():
    placed = millrace.parallelize(LanguageModel(3), hosts=HOSTS, verbose=False)
    part, x = nn.Sequential(*(block.norm for block in placed.blocks)), torch.randn(4, 8).double()
    expected = millrace.parallelize(part, parallel={"stages": 2}, verbose=False)(x)
    placed(tokens())  # takes its weights back to the workers
    with pytest.warns(UserWarning, match="pass it the same hosts"):
        assert_close(torch.tensor(part(x).tolist(), dtype=x.dtype), expected)
    millrace.release(part), millrace.release(placed)
