"""Converted models on a simulated GPU, against the CPU and against eager PyTorch on that GPU."""

import copy
import itertools
from collections import Counter

import architectures
import mock_device
import pytest
import simulated_gpus
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils import _pytree as pytree
from training import eager_loss, flat, sgd

import millrace
from millrace import _native
from millrace._convert import convert_training, eager_step
from millrace._self_test import checks

SAMPLES, LENGTH, BLOCKS, STEPS = 4, 64, 2, 2
ATTENTION = "aten::_scaled_dot_product_efficient_attention"
ONE_RANK = {"workers": 1, "microbatches": 1}


def backend():
    """The simulator has no kernels for an LSTM, so that runs on the mock device."""
    return mock_device if mock_device.is_loaded() else simulated_gpus


def unpadded(samples, length, seed):
    tokens = torch.randint(3, architectures.VOCABULARY, (samples, length), generator=torch.manual_seed(seed))
    return {"input_ids": tokens, "attention_mask": torch.ones_like(tokens), "labels": tokens}


def gpt2(attention_dropout=0.0):
    case = architectures.gpt2()
    for name, module in case.model.named_modules():
        if isinstance(module, nn.Dropout):
            module.p = attention_dropout if name.endswith("attn_dropout") else 0.1
    return case


def resnet():
    """A narrow one, with batch norm in training mode."""
    from torchvision.models.resnet import BasicBlock

    torch.manual_seed(0)
    layers = [nn.Conv2d(3, 4, 7, 2, 3, bias=False), nn.BatchNorm2d(4), nn.ReLU(), nn.MaxPool2d(3, 2, 1)]
    layers += [BasicBlock(4, 4) for _ in range(4)]
    for inputs, outputs in itertools.pairwise([4, 6, 8]):
        shortcut = nn.Sequential(nn.Conv2d(inputs, outputs, 1, 2, bias=False), nn.BatchNorm2d(outputs))
        layers += [BasicBlock(inputs, outputs, 2, shortcut), BasicBlock(outputs, outputs)]
    layers += [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(8, architectures.CLASSES)]
    return architectures.Case(nn.Sequential(*layers), F.cross_entropy, architectures.images)


WITH_CPU_MASKS = {"llama": architectures.llama, "gpt2": gpt2, "resnet": resnet, "lstm": architectures.lstm}
MODELS = WITH_CPU_MASKS | {"gpt2-attention-dropout": lambda: gpt2(0.1)}
TRANSFORMERS = ["llama", "gpt2", "gpt2-attention-dropout"]


def moved(batch, device, dtype=torch.float32):
    def move(tensor):
        return (tensor.to(dtype) if tensor.is_floating_point() else tensor).to(device)

    return pytree.tree_map_only(torch.Tensor, move, batch)


def train(case, batches, device):
    """The final state, and for each batch the counts of a step. Those of a call of fit cancel out."""
    model, counts = copy.deepcopy(case.model), []
    options = {"loss": case.loss, "parallel": ONE_RANK, "train": {"device": device, "seed": 1}}
    with millrace.Trainer(model, sgd(model), verbose=False, **options) as trainer:

        def fit(data):
            backend().take_counts()
            trainer.fit(data)
            return backend().take_counts()

        fit(batches)
        for batch in batches:
            short, long = fit([batch] * STEPS), fit([batch] * 2 * STEPS)
            counts.append({name: (long[name] - short[name]) / STEPS for name in long})
    return flat(model), counts


def eager_counts(case, batch):
    model = copy.deepcopy(case.model).to(backend().NAME)
    if hasattr(model, "config"):
        model.config.use_cache = False
    backend().take_counts()
    loss = eager_loss(model, case.loss, moved(batch, backend().NAME))
    loss.backward()
    loss.item()
    return backend().take_counts() + Counter(operator_calls=1)  # a fused optimizer's


def graph_operators(case, batch):
    layers = convert_training(case.model, batch, case.loss).manifest["layers"]
    graphs = [layer[key] for layer in layers for key in ("forward", "input_gradient", "weight_gradient")]
    return sorted({node["op"] for graph in graphs for node in graph["nodes"]})


def measure(name):
    """Counts in float32, for which a GPU has its fused kernels, and compares weights in float64."""
    case = MODELS[name]()
    makers = [case.batch, unpadded] if name in TRANSFORMERS else [case.batch]
    batches = [make(SAMPLES, LENGTH if name in TRANSFORMERS else 12, 0) for make in makers]
    found = {
        "steps": train(case, batches, backend().NAME)[1],
        "eager": [eager_counts(case, batch) for batch in batches],
        "operators": graph_operators(case, batches[0]),
    }
    if name in WITH_CPU_MASKS:
        case.model.double()
        batches = moved(batches, "cpu", torch.float64)
        expected, _ = train(case, batches, "cpu")
        weights, _ = _native.call_exactly(lambda: train(case, batches, backend().NAME))
        found["error"] = float((weights - expected).abs().max())
        found["change"] = float((expected - flat(case.model)).abs().max())
    return found


class NamesItsDevice(nn.Module):
    def __init__(self, device):
        super().__init__()
        torch.manual_seed(0)
        self.lstm, self.norm, self.head = nn.LSTM(3, 4, batch_first=True), nn.BatchNorm1d(4), nn.Linear(4, 2)
        self.device, self.gain = device, torch.rand(4).to(device)
        self.to(device)

    def forward(self, x):
        hidden = self.lstm(x.to(self.device))[0][:, -1] * self.gain
        return self.head(self.norm(hidden) + torch.arange(4, device=self.device))


def convert_from(device):
    model, loss = NamesItsDevice(device), nn.CrossEntropyLoss(torch.tensor([1.0, 3.0])).to(device)
    batch = torch.randn(6, 5, 3).to(device), torch.tensor([0, 1] * 3).to(device)
    before = list(model.parameters())
    conversion = convert_training(model, batch, loss)
    assert all(old is new for old, new in zip(before, model.parameters(), strict=True))
    assert {each.device.type for each in model.state_dict().values()} == {device}
    assert all(each.is_cpu for each in conversion.tensors.values())
    assert not list(conversion.guards.changes())
    value, gradients = eager_step(model, batch, loss, conversion, seed=0, step=0, part_sizes=[6])
    tensors = [{name: t.tolist() for name, t in each.items()} for each in (conversion.tensors, gradients)]
    return [conversion.manifest, value, tensors]


def count_single_steps():
    model, batch = nn.Linear(3, 2), (torch.ones(SAMPLES, 3), torch.ones(SAMPLES, 2))
    options = {"loss": F.mse_loss, "parallel": ONE_RANK, "train": {"device": backend().NAME}}
    with millrace.Trainer(model, sgd(model), verbose=False, **options) as trainer:
        trainer.step(batch)
        backend().take_counts()
        for _ in range(STEPS):
            trainer.step(batch)
        return backend().take_counts()


def train_with_dropout(steps, recompute="none", precision="full", **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 16), nn.Dropout(), nn.Linear(16, 16), nn.Dropout(), nn.Linear(16, 2))
    batch = torch.randn(SAMPLES, 3), torch.randn(SAMPLES, 2)
    options["parallel"] = {"workers": 1, "microbatches": 2, "recompute": recompute}
    options["train"] = {"device": backend().NAME, "seed": 1, "precision": precision}
    with millrace.Trainer(model, sgd(model), loss=F.mse_loss, verbose=False, **options) as trainer:
        for _ in range(steps):
            backend().take_counts()
            trainer.step(batch)
        counts = backend().take_counts()
    assert counts["aten::_fused_dropout"] and not counts["aten::_philox_randint_"], counts
    return flat(model).tolist()


def repeat_dropout():
    checks._check_dropout(torch.device(backend().NAME, 0))
    train_with_dropout(2, precision="bf16")
    train_with_dropout(2, run_dir="stopped")
    resumed = train_with_dropout(2, run_dir="stopped", resume="auto")
    return [resumed, *(train_with_dropout(4, recompute) for recompute in ("none", "layer", "stage"))]


def measure_on_gpu():
    models = {name: measure(name) for name in MODELS if name != "lstm"}
    return models | {"single_steps": count_single_steps(), "dropout": repeat_dropout()}


def measure_lstm():
    conversions = [convert_from(device) for device in (mock_device.NAME, "cpu")]
    return {"lstm": measure("lstm"), "conversions": conversions}


@pytest.fixture(scope="module")
def measured():
    return simulated_gpus.run(measure_on_gpu) | mock_device.run(measure_lstm)


@pytest.mark.parametrize("name", WITH_CPU_MASKS)
def test_training_equals_the_cpu(measured, name):
    # Transformers computes losses and RMS norms in float32, also in a float64 model.
    assert measured[name]["error"] <= (1e-5 if name in TRANSFORMERS else 1e-9)
    assert measured[name]["change"] > 1e-2


@pytest.mark.parametrize("name", MODELS)
def test_the_host_waits_at_most_once_per_step(measured, name):
    for step in measured[name]["steps"]:
        assert step["host_waits"] <= 1, step


def test_a_call_of_step_waits_once(measured):
    assert measured["single_steps"]["host_waits"] == STEPS, measured["single_steps"]


@pytest.mark.parametrize("name", MODELS)
def test_a_step_has_about_as_many_operator_calls_as_in_pytorch(measured, name):
    for step, eager in zip(measured[name]["steps"], measured[name]["eager"], strict=True):
        assert 0 < step["operator_calls"] <= 1.2 * eager["operator_calls"], (step, eager)


@pytest.mark.parametrize("name", TRANSFORMERS)
def test_attention_never_holds_its_scores(measured, name):
    for step in measured[name]["steps"]:
        assert step[ATTENTION] == step[f"{ATTENTION}_backward"] == BLOCKS


@pytest.mark.parametrize("name", TRANSFORMERS)
def test_attention_gets_a_mask_only_for_a_padded_batch(measured, name):
    assert [step.get("masked_attention", 0) for step in measured[name]["steps"]] == [BLOCKS, 0]


def test_each_dropout_draws_with_one_kernel(measured):
    for step in measured["gpt2"]["steps"]:
        assert step["aten::_fused_dropout"] == step["aten::native_dropout_backward"] == 1 + 2 * BLOCKS
        assert "aten::_philox_randint_" not in step


def test_resumed_and_recomputed_steps_draw_the_same_masks(measured):
    resumed, *others = measured["dropout"]
    assert others == [resumed] * 3


def test_batch_norm_uses_the_operators_that_choose_cudnn(measured):
    (step,), (eager,) = measured["resnet"]["steps"], measured["resnet"]["eager"]
    assert step["aten::_batch_norm_with_update"] == eager["aten::cudnn_batch_norm"]
    assert step["aten::batch_norm_backward"] == eager["aten::cudnn_batch_norm"]


def runs_on_cuda(operator):
    keys = ["CUDA", "CompositeImplicitAutograd", "CompositeExplicitAutograd"]
    keys.append("CompositeExplicitAutogradNonFunctional")
    return any(torch._C._dispatch_has_kernel_for_dispatch_key(operator, key) for key in keys)


@pytest.mark.skipif(not torch.backends.cuda.is_built(), reason="needs a CUDA build of PyTorch")
@pytest.mark.parametrize("name", MODELS)
def test_every_operator_has_a_cuda_kernel(measured, name):
    assert not runs_on_cuda("aten::_scaled_dot_product_flash_attention_for_cpu")
    assert [each for each in measured[name]["operators"] if not runs_on_cuda(each)] == []
    # Also those that the rewritten graphs have called, with any of their overloads.
    for called in {key for step in measured[name]["steps"] for key in step if key.startswith("aten::")}:
        packet = getattr(torch.ops.aten, called.removeprefix("aten::").partition(".")[0])
        names = {getattr(packet, overload).name() for overload in packet.overloads()}
        assert any(map(runs_on_cuda, filter(torch._C._dispatch_has_kernel, names))), called


def test_a_module_on_a_device_converts_as_on_the_cpu(measured):
    found, expected = measured["conversions"]
    assert found == expected
