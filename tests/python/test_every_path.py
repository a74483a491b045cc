"""Each behaviour of a model, through every interface and in every way to run, against PyTorch.

A case builds a model and a loss. `before_step` changes something between steps, and `seen` returns what the
script can observe beside the weights. `told` is what an interface says that cannot give PyTorch's result.
"""

import contextlib
import functools
import importlib
import io
import json
import logging
import multiprocessing
import operator
import os
import sys
import tempfile
import threading
import types
import warnings
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
import simulated_gpus
import torch
from converting import Net
from hosting import HOSTS
from parallelizing import under_torchrun
from safetensors.torch import save_file
from test_streaming import mapped
from torch import nn
from torch._subclasses.fake_tensor import FakeTensor
from torch.nn.functional import cross_entropy, mse_loss
from training import FULL

import millrace
from millrace._parallel.routing.attachment import attachment_of

STEPS = 4
STAGES = {"stages": 2, "microbatches": 2}


@dataclass
class Case:
    model: nn.Module
    loss: Callable = mse_loss
    before_step: Callable = lambda step: None
    seen: Callable = lambda: None
    told: str | None = None
    raises: str | None = None


def net(function, **attributes):
    return Net(function, **attributes).double()


def changing(read, write):
    return Case(net(lambda self, h: h * read()), before_step=lambda step: write(1.0 + (step >= 2)))


def counter_in_the_loss():
    class Loss(nn.Module):
        calls = 0

        def forward(self, output, target):
            self.calls += 1
            return mse_loss(output, target) + (output.abs().mean() if self.calls > 50 else 0)

    loss = Loss()
    return Case(net(lambda self, h: h), loss, seen=lambda: loss.calls, told="'calls' changes")


def counter_in_a_buffer_of_the_loss():
    class Loss(nn.Module):
        def forward(self, output, target):
            self.calls = self.calls + 1
            return mse_loss(output, target) * self.calls

    loss = Loss()
    loss.register_buffer("calls", torch.zeros(()))
    return Case(net(lambda self, h: h), loss, seen=lambda: float(loss.calls), told="'calls' changes")


def counter_in_a_closure():
    counts = {"calls": 0}

    def function(self, h):
        counts["calls"] += 1
        return h * counts["calls"]

    return Case(net(function), seen=lambda: counts, told="counts")


def counter_in_a_dict_attribute():
    def function(self, h):
        self.counts["calls"] += 1
        return h * (1 + (self.counts["calls"] > 2))

    model = net(function, counts={"calls": 0})
    return Case(model, seen=lambda: model.middle.counts, told="counts")


def hook_that_collects_activations():
    model, kept = net(lambda self, h: h.tanh()), []
    model.middle.register_forward_hook(lambda module, inputs, output: kept.append(output.detach()))
    return Case(model, seen=lambda: kept, told="changes the variable 'kept'")


def activation_in_an_attribute():
    def function(self, h):
        self.latest = h.detach()
        return h.tanh()

    model = net(function)
    return Case(model, seen=lambda: model.middle.latest, told="stores a result in 'latest'")


def first_call_that_differs():
    def function(self, h):
        factor, self.is_first = 3 if self.is_first else 2, False
        return h * factor

    return Case(net(function, is_first=True), told="first forward pass")


def line_in_a_log():
    lines, log = io.StringIO(), logging.Logger("model")
    log.addHandler(logging.StreamHandler(lines))
    return Case(net(lambda self, h: log.warning("%s", len(h)) or h), seen=lines.getvalue, told="log")


def negative_scale_of_a_distribution():
    def function(self, h):
        return torch.distributions.Normal(h, self.scale).log_prob(h.sin())

    model = net(function, buffers={"scale": torch.ones(8)})
    scale = model.middle.scale
    return Case(model, before_step=lambda step: scale.fill_(-1 if step == 2 else 1), raises="scale")


def refusal_that_the_model_catches():
    def function(self, h):
        try:
            return h.sin() if h[0, 0] > -100 else h
        except Exception:
            return h

    return Case(net(function), told="reads a tensor's value")


def mask_in_an_lru_cache():
    mask = functools.lru_cache(lambda width: torch.ones(width, width, dtype=torch.float64).tril())
    return Case(net(lambda self, h: h @ mask(h.shape[1])), seen=lambda: mask(8))


def mask_in_a_new_class_attribute():
    class Masks:
        pass

    def function(self, h):
        if not hasattr(Masks, "kept"):
            Masks.kept = torch.arange(8)
        return h * Masks.kept

    return Case(net(function), seen=lambda: Masks.kept, told="kept")


def global_of_an_installed_package():
    folder = Path("site-packages").resolve()
    (folder / "installed_gain").mkdir(parents=True, exist_ok=True)
    (folder / "installed_gain/layers.py").write_text(
        "factor = 1.0\ndef scale(self, h):\n    return h * factor\n"
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        layers = importlib.import_module("installed_gain.layers")
    del sys.modules["installed_gain.layers"], sys.modules["installed_gain"]
    return Case(net(layers.scale), before_step=lambda step: setattr(layers, "factor", 1.0 + (step >= 2)))


def setting_in_a_module_that_the_model_imports():
    def read():
        import every_path_settings

        return every_path_settings.factor

    settings = sys.modules["every_path_settings"] = types.ModuleType("every_path_settings")
    return changing(read, functools.partial(setattr, settings, "factor"))


def setting_with_a_computed_name():
    settings, name = types.SimpleNamespace(), "factor".upper()
    return changing(lambda: getattr(settings, name), functools.partial(setattr, settings, name))


def setting_behind_a_weak_reference():
    settings = type("Settings", (), {})()
    reference = weakref.ref(settings)
    return changing(lambda: vars(reference())["factor"], functools.partial(setattr, settings, "factor"))


def setting_behind_a_getter():
    settings, getter = types.SimpleNamespace(), operator.attrgetter("gain")
    return changing(lambda: getter(settings), functools.partial(setattr, settings, "gain"))


def setting_behind_a_method_of_a_dict():
    settings = {}
    return changing(functools.partial(settings.get, "gain"), lambda value: settings.update(gain=value))


def setting_in_a_read_only_mapping():
    view = types.MappingProxyType(settings := {})
    return changing(lambda: view["gain"], lambda value: settings.update(gain=value))


def setting_in_shared_memory():
    shared = multiprocessing.Value("d")
    return changing(lambda: shared.value, functools.partial(setattr, shared, "value"))


def counter_in_shared_memory():
    count = multiprocessing.Value("i")

    def scale(self, h):
        count.value += 1
        return h / count.value

    return Case(net(scale), seen=lambda: count.value, told="'count'")


def setting_in_an_event():
    event = threading.Event()
    return changing(lambda: 1.0 + event.is_set(), lambda value: value > 1 and event.set())


def setting_in_the_environment():
    return changing(
        lambda: float(os.environ["EVERY_PATH_FACTOR"]),
        lambda value: os.environ.update(EVERY_PATH_FACTOR=str(value)),
    )


def function_with_new_code():
    def read():
        return 0.0

    codes = {1.0: (lambda: 1.0).__code__, 2.0: (lambda: 2.0).__code__}
    return changing(read, lambda value: setattr(read, "__code__", codes[value]))


def quantile_in_the_loss():
    def loss(output, target):
        return (output - target).abs().quantile(0.3, dim=1).mean()

    return Case(net(lambda self, h: h), loss, told="equal elements")


CASES = [
    counter_in_the_loss,
    counter_in_a_buffer_of_the_loss,
    counter_in_a_closure,
    counter_in_a_dict_attribute,
    counter_in_shared_memory,
    hook_that_collects_activations,
    activation_in_an_attribute,
    first_call_that_differs,
    line_in_a_log,
    negative_scale_of_a_distribution,
    refusal_that_the_model_catches,
    mask_in_an_lru_cache,
    mask_in_a_new_class_attribute,
    global_of_an_installed_package,
    setting_in_a_module_that_the_model_imports,
    setting_with_a_computed_name,
    setting_behind_a_weak_reference,
    setting_behind_a_getter,
    setting_behind_a_method_of_a_dict,
    setting_in_a_read_only_mapping,
    setting_in_shared_memory,
    setting_in_an_event,
    setting_in_the_environment,
    function_with_new_code,
    quantile_in_the_loss,
]
each_case = pytest.mark.parametrize("make", CASES, ids=lambda make: make.__name__)
pytestmark = pytest.mark.usefixtures("isolated")


@pytest.fixture(autouse=True)
def restore_what_cases_set(monkeypatch):
    monkeypatch.setenv("EVERY_PATH_FACTOR", "1")
    monkeypatch.setitem(sys.modules, "every_path_settings", None)


def batches():
    generator = torch.Generator().manual_seed(1)
    return [
        tuple(torch.randn(6, width, dtype=torch.float64, generator=generator) for width in (6, 4))
        for _ in range(STEPS)
    ]


def run_steps(case, step):
    losses = []
    for number, batch in enumerate(batches()):
        case.before_step(number)
        if case.raises and number == 2:
            with pytest.raises((ValueError, millrace.Error), match=case.raises):
                step(batch)
        else:
            losses.append(step(batch))
    return losses


def in_pytorch(case):
    optimizer = torch.optim.SGD(case.model.parameters(), 0.01)

    def step(batch):
        optimizer.zero_grad()
        (loss := case.loss(case.model(batch[0]), batch[1])).backward()
        optimizer.step()
        return loss.item()

    return run_steps(case, step)


def with_parallelize(case, shows="2 stages", **options):
    millrace.parallelize(case.model, verbose=False, **options or {"parallel": STAGES})
    losses = in_pytorch(case)
    explanation = millrace.explain(case.model)
    assert explanation.native_share > 0.9
    assert explanation.fallbacks or shows in str(explanation), explanation
    millrace.release(case.model)
    return losses


def with_trainer(case, parallel=STAGES):
    optimizer = torch.optim.SGD(case.model.parameters(), 0.01)
    options = {"loss": case.loss, "parallel": parallel, "live": True, "verbose": False}
    with millrace.Trainer(case.model, optimizer, **options) as trainer:
        return run_steps(case, trainer.step)


def outcome(make, path):
    torch.manual_seed(0)
    case = make()
    losses, seen = path(case), case.seen()
    assert not any(isinstance(leaf, FakeTensor) for leaf in torch.utils._pytree.tree_leaves(seen))
    return (losses, case.model.state_dict()), seen


def assert_same_outcome(make, path):
    (found, seen), (expected, expected_seen) = outcome(make, path), outcome(make, in_pytorch)
    torch.testing.assert_close(found, expected, atol=1e-9, rtol=1e-9)
    if isinstance(seen, str | None):
        assert seen == expected_seen
    else:
        torch.testing.assert_close(seen, expected_seen, check_device=False)


def what_is_said(work):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            work()
        except millrace.Error as error:
            return str(error)
    return "\n".join(str(each.message) for each in caught)


@each_case
@pytest.mark.parametrize("path", [with_parallelize, with_trainer], ids=["parallelize", "Trainer"])
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_path_with_a_fallback_gives_pytorchs_result(make, path):
    assert_same_outcome(make, path)


@each_case
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_trainer_without_a_fallback_gives_it_or_names_the_cause(make):
    path = functools.partial(with_trainer, parallel={"replicas": 2, "shard": "zero-1"})
    if (case := make()).told is None:
        assert_same_outcome(make, path)
    else:
        case.raises = None
        case.before_step = lambda step: None
        assert case.told in what_is_said(lambda: path(case))


@each_case
def test_convert_names_an_effect_and_changes_nothing(make):
    def after_converting(case):
        case.before_step(0)
        said = what_is_said(lambda: millrace.convert(case.model, batches()[0], "model", case.loss))
        assert case.told in said if case.told else not said
        return in_pytorch(case)

    assert_same_outcome(make, after_converting)


def cases_of_way(way):
    """Without --full, the five ways to run below divide the cases among them."""
    return CASES if FULL else CASES[way::5]


def each_case_of_way(way):
    return pytest.mark.parametrize("make", cases_of_way(way), ids=lambda make: make.__name__)


@each_case_of_way(0)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_local_processes_give_pytorchs_result(make):
    assert_same_outcome(make, functools.partial(with_parallelize, parallel=STAGES, processes=2))


@pytest.fixture(scope="module")
def running_hosts():
    """Keeps the worker processes alive between the cases."""
    model = millrace.parallelize(nn.Linear(1, 1), hosts=HOSTS[:2], verbose=False)
    yield
    millrace.release(model)


@each_case_of_way(1)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_hosts_give_pytorchs_result(make, running_hosts):
    assert_same_outcome(make, functools.partial(with_parallelize, shows="(process 1)", hosts=HOSTS[:2]))


@each_case_of_way(2)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_streaming_gives_pytorchs_result(make):
    def behind_frozen_layers():
        case, widths = make(), [6, *[256] * 7, 6]
        frozen = nn.Sequential(*map(nn.Linear, widths, widths[1:])).double().requires_grad_(False)
        case.model = mapped(nn.Sequential(*frozen, case.model))
        return case

    streaming = functools.partial(with_parallelize, shows="streamed", parallel={"memory_bytes": 2e6})
    assert_same_outcome(behind_frozen_layers, streaming)


def run_cases(way, **options):
    """Runs in a process of its own, and returns the number of cases."""
    warnings.simplefilter("ignore", UserWarning)
    for make in cases_of_way(way):
        print(make.__name__, file=sys.stderr)
        assert_same_outcome(make, functools.partial(with_parallelize, **options))
    return len(cases_of_way(way))


def test_the_place_of_ddp_gives_pytorchs_result():
    """Both processes have the same batches, so the mean of their gradients is that of one."""
    assert under_torchrun(__file__).count(f"{len(cases_of_way(3))} cases") == 2


def on_two_gpus():
    return run_cases(4, shows="cuda:1", devices="all")


def test_simulated_gpus_give_pytorchs_result():
    assert simulated_gpus.run(on_two_gpus) == len(cases_of_way(4))


def test_one_plan_file_runs_through_every_interface_on_one_host_and_across_hosts(running_hosts):
    stages = [
        {"layers": ["0"], "ranks": [0]},
        {"layers": ["1", "2"], "ranks": [1]},
        {"layers": ["3"], "ranks": [0]},
    ]
    Path("plan.json").write_text(json.dumps({"stages": stages}))
    keys = {"plan": "plan.json", "microbatches": 2}

    def make():
        return Case(nn.Sequential(*map(nn.Linear, [6, 8, 8, 8], [8, 8, 8, 4])).double())

    def through_parallelize(case, **options):
        millrace.parallelize(case.model, verbose=False, **options)
        losses = in_pytorch(case)
        assert attachment_of(case.model).report.main_plan().fields["stages"] == stages
        millrace.release(case.model)
        return losses

    def through_trainer(case, processes):
        optimizer = torch.optim.SGD(case.model.parameters(), 0.01)
        options = {"parallel": keys, "processes": processes, "live": True, "verbose": False}
        with millrace.Trainer(case.model, optimizer, loss=case.loss, **options) as trainer:
            assert trainer.plan(batches()[0]).stages == stages
            return run_steps(case, trainer.step)

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for options in ({"parallel": keys}, {"parallel": keys, "hosts": HOSTS[:2]}):
            assert_same_outcome(make, functools.partial(through_parallelize, **options))
    for processes in (1, 2):
        assert_same_outcome(make, functools.partial(through_trainer, processes=processes))

    inputs, classes = torch.randn(24, 6), torch.arange(24) % 4
    millrace.convert(make().model.float(), (inputs[:6], classes[:6]), "model", cross_entropy)
    parts = {"input": inputs, "target": classes}
    tensors = {f"{split}.{name}": each.clone() for split in ("train", "test") for name, each in parts.items()}
    save_file(tensors, "data.safetensors")
    Path("run.toml").write_text(
        '[model]\npath = "model"\n[data]\nname = "tensors"\npath = "data.safetensors"\n[train]\nbatch = 6\n'
        '[parallel]\nworkers = 2\nplan = "plan.json"\nmicrobatches = 2\n'
    )
    for processes in (1, 2):
        millrace.train("run.toml", processes=processes, run_dir=f"run{processes}")
        assert json.loads(Path(f"run{processes}/plan.json").read_text())["stages"] == stages


@pytest.mark.parametrize("options", [{}, {"hosts": HOSTS[:2]}])
def test_keys_beside_a_plan_file_replace_its_values(running_hosts, options):
    stages = [{"layers": ["0"], "ranks": [0]}, {"layers": ["1"], "ranks": [1]}]
    stored = {"schedule": "1f1b", "microbatches": 2, "microbatch_sizes": [1, 2], "recompute": "none"}
    Path("plan.json").write_text(json.dumps({"stages": stages, **stored}))
    keys = {"schedule": "gpipe", "microbatches": 3, "recompute": "layer"}
    model = nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 4)).double()
    millrace.parallelize(model, parallel={"plan": "plan.json", **keys}, **options)
    model(batches()[0][0]).sum().backward()
    plan = json.loads(millrace.explain(model).save_plan("used.json").read_text())
    millrace.release(model)
    plan["schedule"] = plan["schedule"].removesuffix("-placed")
    assert {key: plan[key] for key in ("stages", *keys)} == {"stages": stages, **keys}


@pytest.mark.parametrize(
    ("stages", "reason"),
    [
        (
            [
                {"layers": ["0"], "ranks": [0]},
                {"layers": ["1"], "ranks": [1]},
                {"layers": ["2"], "ranks": [2]},
            ],
            "more ranks",
        ),
        ([{"layers": ["other"], "ranks": [0]}], "not those of the call: 0, 1"),
    ],
)
def test_hosts_warn_of_a_plan_file_that_they_cannot_follow(running_hosts, stages, reason):
    Path("plan.json").write_text(json.dumps({"stages": stages}))
    model = nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 4)).double()
    with pytest.warns(UserWarning, match=f"'plan'.*has no effect.*{reason}"):
        millrace.parallelize(model, hosts=HOSTS[:2], parallel={"plan": "plan.json"})(batches()[0][0])
    millrace.release(model)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        print(f"{run_cases(3)} cases")
