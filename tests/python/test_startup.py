"""The checks of a conversion hold about one layer, and still find faults in large weights."""

import contextlib
import copy
import itertools

import pytest
import simulated_gpus
import torch
from parallelizing import STRICT
from torch import nn
from torch.nn import functional as F

import millrace
from millrace import _native
from millrace._convert import convert_training
from millrace._convert.calls import checks
from millrace._convert.check.outcome import Outcome
from millrace._convert.module import stand_ins
from millrace._convert.passes import manifest
from millrace._convert.steps import checks as step_checks

pytestmark = pytest.mark.usefixtures("isolated")
WIDTH, DEPTH = 512, 16
LAYER_BYTES = 4 * WIDTH**2
ONE_WORKER = {"workers": 1, "microbatches": 2}


def stack(depth=DEPTH, width=WIDTH):
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(depth)))


@contextlib.contextmanager
def counting(peaks):
    """Appends the most bytes that CPU tensors, also those of native code, have taken at once."""
    with (
        pytest.MonkeyPatch.context() as patch,
        torch.autograd.profiler.profile(profile_memory=True) as record,
    ):
        patch.setattr(_native, "call_with_pool", lambda work: work())  # a pool reports nothing
        yield
    events = [each for each in record.kineto_results.events() if each.name() == "[memory]"]
    on_host = (each for each in events if each.device_type() == torch.autograd.DeviceType.CPU)
    changes = [each.nbytes() for each in sorted(on_host, key=lambda each: each.start_ns())]
    peaks.append(max(itertools.accumulate(changes)))


def count_calls(patch, owner, name, peaks):
    original = getattr(owner, name)

    def counted(*args):
        with counting(peaks):
            return original(*args)

    patch.setattr(owner, name, counted)


def assert_a_few_layers(peaks, count):
    assert len(peaks) == count
    assert LAYER_BYTES / 2 <= max(peaks) < 5 * LAYER_BYTES, [each / LAYER_BYTES for each in peaks]


@pytest.mark.parametrize("kind", ["float32", "bfloat16", "autocast", "zeros"])
def test_the_checks_of_a_call_hold_a_few_layers(monkeypatch, kind):
    dtype, peaks = torch.bfloat16 if kind == "bfloat16" else torch.float32, []
    model = stack().to(dtype)
    for block in model if kind == "zeros" else ():
        nn.init.zeros_(block[0].weight)
    for name in ("check_trace", "check_graphs"):
        count_calls(monkeypatch, checks, name, peaks)
    millrace.parallelize(model, parallel=ONE_WORKER, train=STRICT, verbose=False)
    with torch.autocast("cpu", enabled=kind == "autocast"):
        model(torch.randn(4, WIDTH, dtype=dtype))
    assert_a_few_layers(peaks, 2)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_checks_of_a_training_step_hold_a_few_layers(monkeypatch, dtype):
    peaks = []
    count_calls(monkeypatch, step_checks.Checker, "check", peaks)
    convert_training(stack().to(dtype), (torch.randn(4, WIDTH, dtype=dtype),) * 2, F.mse_loss)
    assert_a_few_layers(peaks, 1)


def test_equal_layers_are_compared_with_autograd_once(monkeypatch):
    indices, original = [], step_checks.Checker._check_layer
    monkeypatch.setattr(
        step_checks.Checker, "_check_layer", lambda *args: indices.append(args[1]) or original(*args)
    )
    convert_training(stack(6, 8), (torch.randn(4, 8),) * 2, F.mse_loss)
    assert indices == [0, 1, 5]


def damage_gradient(monkeypatch, factor):
    """Multiplies one weight's gradient, in a layer that has equal ones before it."""
    complete = manifest.complete

    def damaged(*arguments):
        result = complete(*arguments)
        layer = result["layers"][3]
        graph, index = layer["weight_gradient"], layer["parameters"].index("3.0.weight")
        arguments = [{"value": graph["outputs"][index]}, factor]
        graph["nodes"].append({"op": "aten::mul.Tensor", "args": arguments, "outputs": ["damaged"]})
        graph["outputs"][index] = "damaged"
        return result

    monkeypatch.setattr(manifest, "complete", damaged)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_slightly_wrong_gradient_of_one_block_is_found(monkeypatch, dtype):
    model, x = stack(5, 256).to(dtype), torch.randn(4, 256, dtype=dtype)
    damage_gradient(monkeypatch, 1.001)
    with pytest.raises(millrace.Error, match=r"'3.*gradient differs"):
        convert_training(model, (x, x), F.mse_loss)
    with pytest.raises(millrace.Error, match=r"the gradient of '3\.0\.weight' differs"):
        millrace.parallelize(model, parallel=ONE_WORKER, train=STRICT, verbose=False)(x)


@pytest.mark.parametrize("place", [0, 8191, 123_456, -1])
def test_a_summary_shows_one_wrong_element(place):
    gradient = torch.randn(1024, 1024, generator=torch.manual_seed(0))

    def compare(error):
        actual, expected, wrong = Outcome([]), Outcome([]), gradient.clone()
        wrong.view(-1)[place] += error
        expected.add_gradient("w", gradient)
        actual.add_gradient("w", wrong / 2)
        actual.add_gradient("w", wrong / 2)
        assert actual.gradients["w"].numel() < gradient.numel() / 100
        step_checks.compare_results(actual, expected, lambda _: expected, 1e-4, "", lambda name: ("", name))

    compare(1e-5)
    with pytest.raises(step_checks.Mismatch, match="differs"):
        compare(1e-2)


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(256, 128)

    def forward(self, tokens):
        return F.linear(self.table(tokens).tanh(), self.table.weight).logsumexp(-1).mean()


@pytest.mark.parametrize("use", ["embedding", "t"])
def test_a_trace_that_loses_one_use_of_a_tied_weight_is_found(monkeypatch, use):
    evaluate = checks.reference.evaluate

    def damaged(trace, wanted, given, *rest):
        node = next(node for node in trace.nodes if node.name == use)
        (value,) = evaluate(trace, node.results, given, *rest)
        return evaluate(trace, wanted, given | {node.results[0]: value.detach()}, *rest)

    monkeypatch.setattr(checks.reference, "evaluate", damaged)
    with pytest.raises(millrace.Error, match=r"the gradient of 'table\.weight' differs"):
        millrace.parallelize(Tied(), parallel=ONE_WORKER, train=STRICT)(torch.randint(256, (4, 5)))


def test_the_cast_of_a_weight_computes_as_a_copy_does():
    weight, x, rows = torch.randn(200, 128), torch.randn(3, 128).bfloat16(), torch.tensor([5, 199])

    def results():
        narrow, written = weight.bfloat16(), weight.bfloat16()
        written[3].mul_(2)
        views = [narrow[7:9, ::2].clone(), narrow.t().reshape(-1), narrow.view(torch.int16) + 0]
        products = [x @ narrow.t(), F.embedding(rows, narrow.float()), narrow.t().float().sum(0)]
        return narrow, [*views, *products, written + 0]

    before = weight.clone()
    with stand_ins.loading([weight]):
        narrow, found = results()
    assert stand_ins.is_stand_in(narrow)
    torch.testing.assert_close([found, weight], [results()[1], before], rtol=0, atol=0)


class ScalesOnDevice(nn.Linear):
    def forward(self, x):
        """Only the comparison on the device shows this test of it."""
        return super().forward(x) * (1.1 if isinstance(x, torch.cuda.FloatTensor) else 1)


def losses_on_device(model, x, interface):
    """Returns the first loss with Millrace and without it, and the share of native work."""
    reference = F.mse_loss(copy.deepcopy(model)(x), x).item()
    if interface == "parallelize":
        millrace.parallelize(model, parallel=ONE_WORKER, verbose=False)
        return F.mse_loss(model(x), x).item(), reference, str(millrace.explain(model))
    optimizer = torch.optim.SGD(model.parameters(), 0.1, foreach=False)
    with millrace.Trainer(model, optimizer, loss=F.mse_loss, parallel=ONE_WORKER, verbose=False) as trainer:
        return trainer.step((x, x)), reference, str(millrace.explain(trainer))


def measure_on_device():
    x, found = torch.randn(4, WIDTH).to(simulated_gpus.NAME), {"call": [], "step": []}
    model = stack().to(simulated_gpus.NAME)
    with counting(found["step"]):
        conversion = convert_training(model, (x, x), F.mse_loss)
    assert all(torch.equal(conversion.tensors[name], each.cpu()) for name, each in model.named_parameters())
    with counting(found["call"]):
        found["same"] = losses_on_device(model, x, "parallelize")
    for interface in ("parallelize", "Trainer"):
        found[interface] = losses_on_device(ScalesOnDevice(WIDTH, WIDTH).to(x.device), x, interface)
    return found


@pytest.fixture(scope="module")
def on_device(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MILLRACE_CACHE", str(tmp_path_factory.mktemp("cache")))
        return simulated_gpus.run(measure_on_device)


def test_the_host_holds_a_few_layers_of_a_model_on_a_device(on_device):
    assert_a_few_layers(on_device["call"] + on_device["step"], 2)
    found, expected, explanation = on_device["same"]
    assert found == pytest.approx(expected, rel=1e-5) and "device" not in explanation


@pytest.mark.parametrize("interface", ["parallelize", "Trainer"])
def test_a_model_that_computes_otherwise_on_its_device_runs_in_python(on_device, interface):
    found, expected, explanation = on_device[interface]
    assert found == pytest.approx(expected, rel=1e-5)
    assert "on the model's device" in explanation
