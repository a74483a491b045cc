"""Every product kernel gives PyTorch's results, and a plan keeps the one that was chosen."""

import copy
import json
import os
import subprocess
import sys

import pytest
import torch
from parallelizing import assert_same_script
from torch import nn
from torch.nn import functional as F
from torch.testing import assert_close
from training import only_with_full

import millrace
from millrace._parallel.layout import Layout
from millrace._parallel.routing import timing

WIDTH = 136
STRICT = {"fallback": "error"}
RUN = """
[model]
name = "mlp"
width = 256
[data]
name = "synthetic"
samples = 256
[train]
batch = 128
max_steps = 2
"""


class Epilogues(nn.Module):
    """Its products are followed by each kind of single pointwise operator, and by strided copies."""

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(7))
        self.shift = nn.Parameter(torch.randn(WIDTH))

    def forward(self, x):
        first, second, third, fourth, fifth, sixth, last = self.layers
        x = x + second(F.gelu(first(x)))
        kept = third(x)
        x = fourth(kept.tanh()) * kept
        x = x - fifth(x)
        x = sixth(x) + self.shift
        x = x.transpose(1, 2).reshape(x.shape).transpose(1, 2).contiguous().view(x.shape)
        return last(x).sigmoid().transpose(1, 2) * self.layers[0].weight[:, :40]


@pytest.mark.parametrize("parallel", [{"workers": 1}, {"replicas": 2}, {"replicas": 3, "microbatches": 2}])
def test_fused_products_give_pytorchs_results(parallel):
    def script(wrap):
        model = wrap(Epilogues())
        for samples in (6, 6, 2):
            model.zero_grad()
            (output := model(torch.randn(samples, 40, WIDTH))).square().mean().backward()
            yield output

    assert_same_script(script, parallel, STRICT, 2e-5)


def test_replicas_add_their_gradients_in_one_order_whoever_is_first():
    model = millrace.parallelize(Epilogues(), parallel={"replicas": 3}, train=STRICT, verbose=False)
    x = torch.randn(6, 40, WIDTH)
    runs = [torch.autograd.grad(model(x).sum(), list(model.parameters())) for _ in range(8)]
    for run in runs[1:]:
        assert_close(run, runs[0], rtol=0, atol=0)
    millrace.release(model)


def test_repeated_rows_are_added_in_their_gradient():
    class Gathering(nn.Module):
        def __init__(self):
            super().__init__()
            self.table = nn.Parameter(torch.randn(5, 3, WIDTH))

        def forward(self, rows):
            return self.table.tanh()[rows]

    def script(wrap):
        model = wrap(Gathering())
        for least in (0, -5):
            (output := model(torch.randint(least, 5, (64,)))).square().sum().backward()
            yield output

    assert_same_script(script, {"workers": 1}, STRICT, 1e-5)


def quantized_gradients(kernels):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(256, 256), nn.Linear(256, 512), nn.GELU(), nn.Linear(512, 256))
    model[1:].requires_grad_(False)
    train = STRICT | {"kernels": kernels}
    millrace.parallelize(model, quantize="nf4", parallel={"workers": 1}, train=train, verbose=False)
    (output := model(torch.randn(64, 256))).backward(torch.randn(64, 256))
    millrace.release(model)
    return output.detach(), model[0].weight.grad


def test_integer_products_are_near_float32_ones_in_both_passes():
    for found, expected in zip(quantized_gradients("int8"), quantized_gradients("auto"), strict=True):
        assert 1e-3 < (found - expected).norm() / expected.norm() < 2e-2


def test_integer_products_without_quantized_weights_are_reported():
    model = millrace.parallelize(nn.Linear(4, 4), parallel={"workers": 1}, train={"kernels": "int8"})
    with pytest.warns(UserWarning, match="no quantized weights"):
        model(torch.randn(2, 4))
    millrace.release(model)


def train(folder, name, products, *options):
    (folder / "run.toml").write_text(RUN)
    command = [sys.executable, "-m", "millrace", "train", "run.toml", "--json", "--run-dir", name, *options]
    environment = os.environ | {"MILLRACE_PRODUCTS": products}
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=120, check=False
    )


def choice_in(kernels):
    return kernels["products"], kernels.get("library_products", [])


def products_of(run):
    return choice_in(json.loads((run / "plan.json").read_text())["kernels"])


@only_with_full
def test_later_runs_take_the_product_kernel_from_the_cache(tmp_path, monkeypatch):
    if torch.backends.cpu.get_cpu_capability() not in ("AVX2", "AVX512"):
        pytest.skip("this processor has only one product kernel")

    def chosen(name, *options):
        assert train(tmp_path, name, "", "--set=parallel.workers=1", *options).returncode == 0
        return products_of(tmp_path / name)

    monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path / "cache"))
    monkeypatch.delenv("MILLRACE_TEST_FIXED_COSTS")
    first = chosen("first")
    (file,) = tmp_path.glob("cache/products-*.json")
    stored = json.loads(file.read_text())
    assert choice_in(stored) == first
    other = "vector", ["forward/few-rows/wide", "weight-gradient/many-rows/thin"]
    file.write_text(json.dumps(stored | dict(zip(("products", "library_products"), other, strict=True))))
    assert chosen("cached") == other
    file.write_bytes(b"\xff\0")
    assert chosen("damaged") == choice_in(json.loads(file.read_text()))
    assert chosen("planned", "--set=parallel.plan=cached/plan.json") == other
    file.write_text(json.dumps(stored | {"products": "library"}))
    monkeypatch.setenv("MILLRACE_TEST_FIXED_COSTS", "1")
    assert chosen("fixed") in (("vector", []), ("amx", []))


def test_a_plan_keeps_its_product_kernel(tmp_path):
    assert train(tmp_path, "first", "library").returncode == 0
    assert train(tmp_path, "again", "", "--set=parallel.plan=first/plan.json").returncode == 0
    assert products_of(tmp_path / "first") == products_of(tmp_path / "again") == ("library", [])
    refused = train(tmp_path, "third", "abacus")
    assert refused.returncode != 0
    assert "MILLRACE_PRODUCTS" in refused.stdout


def test_only_the_second_call_of_an_open_layout_profiles(monkeypatch):
    monkeypatch.setattr(timing, "_SMALL_FLOPS", 0)
    monkeypatch.setattr(timing, "_BREAK_EVEN_FLOPS", 1)
    profiled, plan = [], Layout.plan
    monkeypatch.setattr(Layout, "plan", lambda *args: profiled.append(True) or plan(*args))
    plain = Epilogues()
    model = millrace.parallelize(copy.deepcopy(plain), verbose=False)
    for expected in (0, 1, 1):
        x = torch.randn(6, 40, WIDTH)
        gradients = [torch.autograd.grad(each(x).sum(), each.shift) for each in (model, plain)]
        assert_close(*gradients, rtol=1e-4, atol=1e-4)
        assert len(profiled) == expected
    millrace.release(model)


@only_with_full
def test_an_unknown_product_kernel_is_an_error_and_no_fallback():
    script = "import millrace, torch; millrace.parallelize(torch.nn.Linear(64, 64))(torch.randn(64, 64))"
    environment = os.environ | {"MILLRACE_PRODUCTS": "abacus"}
    command = [sys.executable, "-c", script]
    ended = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert "Error: MILLRACE_PRODUCTS: expected one of" in ended.stderr.splitlines()[-1]
