"""Models in bfloat16, float16 and mixed dtypes."""

import copy

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional

import millrace
from millrace._convert import convert_training
from millrace._convert.passes import manifest

PIPELINE = {"stages": 2, "microbatches": 2}
STRICT = {"fallback": "error"}


class Mixed(nn.Module):
    """Frozen and trained weights of ``dtype``, and a head in float32."""

    def __init__(self, dtype):
        super().__init__()
        frozen = nn.Linear(8, 8).requires_grad_(False)
        self.body = nn.Sequential(nn.Embedding(9, 8), frozen, nn.LayerNorm(8), nn.Linear(8, 8)).to(dtype)
        self.head = nn.Linear(8, 3)

    def forward(self, tokens):
        return self.head(self.body(tokens).float())


def words(count=6):
    return torch.randint(9, (count,)), torch.randint(3, (count,))


def assert_within_rounding(found, expected, dtype):
    """A few roundings of the largest element."""
    allowed = 4 * torch.finfo(dtype).eps * float(expected.detach().abs().max())
    torch.testing.assert_close(found, expected, rtol=0, atol=allowed)


def assert_same_gradients(model, inputs, dtype, **options):
    expected = copy.deepcopy(model)
    millrace.parallelize(model, parallel=PIPELINE, train=STRICT, **options)
    outputs = [each(inputs) for each in (model, expected)]
    assert_within_rounding(*outputs, dtype)
    for output in outputs:
        output.float().square().mean().backward()
    for ours, theirs in zip(model.parameters(), expected.parameters(), strict=True):
        assert torch.equal(ours, theirs) and ours.dtype == theirs.dtype
        if ours.requires_grad:
            assert_within_rounding(ours.grad, theirs.grad, dtype)
    assert millrace.explain(model).stages == 2
    millrace.release(model)


def test_parallelize_gives_gradients_in_the_weights_dtypes():
    assert_same_gradients(Mixed(torch.bfloat16), words()[0], torch.bfloat16)


def test_trainer_verifies_and_exports_the_stored_dtypes():
    model, batch = Mixed(torch.bfloat16), words()
    dtypes = {name: tensor.dtype for name, tensor in model.state_dict().items()}
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    with millrace.Trainer(model, optimizer, loss=functional.cross_entropy, parallel=PIPELINE) as trainer:
        losses = [trainer.step(batch) for _ in range(5)]
        assert trainer.verify(batch)
        state, logits = trainer.state_dict(), trainer.predict(batch[0])
        trainer.export_weights("exported")
    assert losses[-1] < losses[0]
    assert {name: tensor.dtype for name, tensor in model.state_dict().items()} == dtypes
    for found in (state, load_file("exported/model-00001-of-00001.safetensors")):
        torch.testing.assert_close(found, model.state_dict(), rtol=0, atol=0)
    assert_within_rounding(logits, model(batch[0]), torch.bfloat16)
    model(batch[0]).sum().backward()
    optimizer.step()  # its state has the weights' dtypes again


class OwnSgd(torch.optim.SGD):
    """Steps in Python."""


def mean_in_python(output, target):
    return output.mean() + target.numpy().sum()


def small_steps(kind=torch.optim.SGD, loss=lambda output, _: output.mean(), **options):
    """Every gradient is 1, and every update a quarter of bfloat16's spacing below the initial weights."""
    model = nn.Linear(2, 1).bfloat16()
    nn.init.ones_(model.weight)
    optimizer = kind(model.parameters(), lr=2**-10)
    return model, millrace.Trainer(model, optimizer, loss=loss, parallel={"workers": 1}, **options)


ONES = torch.ones(4, 2).bfloat16(), torch.zeros(4)
MODES = {
    "private": {},
    "live": {"live": True, "callbacks": [lambda event: None]},
    "python": {"kind": OwnSgd},
    "unconverted": {"loss": mean_in_python},
}


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.filterwarnings("ignore:.*(converted again|in Python)")
def test_masters_survive_resuming_and_another_conversion(mode):
    for steps in (1, 2):
        model, trainer = small_steps(run_dir="run", resume="auto", **MODES[mode])
        with trainer:
            trainer.step(ONES)
            if steps == 2:
                model.bias.requires_grad_(False)
                trainer.step(ONES)
    assert model.weight.dtype == torch.bfloat16
    assert model.weight.tolist() == [[1 - 2**-8] * 2]  # two updates would round to 1


def test_an_edit_keeps_the_masters_of_other_elements():
    model, trainer = small_steps(live=True)
    with trainer:
        trainer.step(ONES)
        model.weight.data[0, 0] = 0
        trainer.step(ONES)
        trainer.step(ONES)
        assert model.weight.tolist() == [[-(2**-9), 1 - 2**-8]]


def test_a_mean_over_many_float16_elements_does_not_overflow():
    model = nn.Linear(2, 20_000).half()
    inputs, target = torch.randn(4, 2).half(), torch.full((4, 20_000), 3.0).half()
    expected = functional.mse_loss(model(inputs).float(), target.float()).item()
    optimizer = torch.optim.SGD(model.parameters())
    with millrace.Trainer(model, optimizer, loss=functional.mse_loss, parallel={"workers": 1}) as trainer:
        assert trainer.step((inputs, target)) == pytest.approx(expected, rel=2**-9)


def test_the_check_finds_an_error_below_the_rounding_of_bfloat16(monkeypatch):
    assemble = manifest.assemble

    def damaged(*arguments):
        result = assemble(*arguments)
        for node in (node for layer in result["layers"] for node in layer["forward"]["nodes"]):
            if node["op"] == "aten::mul.Tensor" and node["args"][1] == 3:
                node["args"][1] = 3.003
        return result

    monkeypatch.setattr(manifest, "assemble", damaged)
    with pytest.raises(millrace.Error, match="does not compute what PyTorch does"):
        convert_training(nn.Linear(2, 1).bfloat16(), ONES, lambda output, _: (output * 3).mean())
