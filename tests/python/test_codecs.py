"""A codec that loses much of the signal is reported once, and `verify` shows what it does to the loss."""

import json
import os
import subprocess
import warnings
from pathlib import Path

import pytest
import torch
from torch import nn

import millrace

TWO_SITES = Path(__file__).parents[2] / "examples/two_sites.toml"
PIPELINE = {"workers": 2, "stages": 2, "plan": "equal-layers", "microbatches": 2}
LOSES = r"boundary_codec.* loses \d+% of the signal between stages 0 and 1, and turns 88% of the values"


def layers():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 32), nn.Linear(32, 8))


def batch():
    generator = torch.Generator().manual_seed(1)
    return torch.randn(4, 8, generator=generator), torch.randn(4, 8, generator=generator)


def trainer_for(codec, folder, **options):
    model = layers()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    parallel = PIPELINE | {"boundary_codec": codec}
    return millrace.Trainer(model, optimizer, loss=nn.MSELoss(), parallel=parallel, run_dir=folder, **options)


def largest_eighth(tensor):
    kept = tensor.flatten().abs().topk(tensor.numel() // 8).indices
    return tensor * torch.zeros(tensor.numel()).index_fill(0, kept, 1).view_as(tensor)


def test_trainer_verify_gives_the_loss_with_and_without_the_codec_and_the_run_warns_once(tmp_path):
    (inputs, target), reference = batch(), layers()
    # The second stage is the loss.
    sparse = torch.cat([largest_eighth(part) for part in reference(inputs).chunk(2)])
    with trainer_for("top-k", tmp_path, verbose=False) as trainer, pytest.warns(match=LOSES) as caught:
        result = trainer.verify(batch())
        first, _ = trainer.step(batch()), trainer.step(batch())
    assert len(caught) == 1
    assert result.equal
    assert result.loss_with_codec == first == pytest.approx(nn.MSELoss()(sparse, target).item())
    assert result.loss_without_codec == pytest.approx(nn.MSELoss()(reference(inputs), target).item())
    assert f"{first:.5g} with boundary_codec" in str(result)


@pytest.mark.parametrize("codec", ["top-k", "independent-top-k"])
def test_parallelize_warns_once_and_sends_the_gradients_that_the_codec_names(codec):
    (inputs, target), reference = batch(), layers()
    parallel = PIPELINE | {"microbatches": 1, "boundary_codec": codec}
    model = millrace.parallelize(layers(), parallel=parallel, train={"fallback": "error"}, verbose=False)
    with pytest.warns(match=LOSES) as caught:
        for _ in range(3):
            model.zero_grad()
            (model(inputs) * target).sum().backward()
    assert len(caught) == 1
    kept, gradient = largest_eighth(reference[0](inputs)) != 0, target @ reference[1].weight
    sent = gradient * kept if codec == "top-k" else largest_eighth(gradient)
    torch.testing.assert_close(model[0].weight.grad, sent.T @ inputs)
    millrace.release(model)


@pytest.mark.parametrize("codec", ["quantize8", "quantize4"])
def test_quantizers_cause_no_warning(codec, tmp_path):
    with warnings.catch_warnings(), trainer_for(codec, tmp_path, verbose=False) as trainer:
        warnings.simplefilter("error")
        result = trainer.verify(batch())
    assert result.loss_without_codec != result.loss_with_codec
    tolerance = {"quantize8": 0.01, "quantize4": 0.05}[codec]
    assert result.loss_with_codec == pytest.approx(result.loss_without_codec, rel=tolerance)


def test_ada_top_k_needs_links():
    parallel = PIPELINE | {"boundary_codec": "ada-top-k", "cluster": str(TWO_SITES)}
    with pytest.raises(millrace.Error, match="give hosts or devices, or use top-k"):
        millrace.parallelize(layers(), parallel=parallel)


def run_program(command, folder, parallel, *flags):
    config = {
        "model": {"name": "mlp", "depth": 3, "width": 64},
        "data": {"name": "synthetic", "samples": 24, "test_samples": 8, "height": 4, "width": 4},
        "parallel": parallel,
        "train": {"batch": 8, "epochs": 2},
    }
    (folder / "run.json").write_text(json.dumps(config))
    words = [os.environ["MILLRACE"], command, "run.json", *flags]
    return subprocess.run(words, cwd=folder, capture_output=True, text=True, check=True, timeout=120)


def test_process_0_reports_what_another_process_loses(tmp_path):
    """The fast first link stays uncompressed, so process 0 encodes nothing."""
    links = [{"from": 1, "to": 2, "bandwidth_bytes_per_s": 1e6}]
    cluster = {"level": [{"size": 3, "bandwidth_bytes_per_s": 1e9}], "link": links}
    (tmp_path / "cluster.json").write_text(json.dumps(cluster))
    parallel = PIPELINE | {
        "workers": 3,
        "stages": 3,
        "cluster": "cluster.json",
        "boundary_codec": "ada-top-k",
    }
    done = run_program("train", tmp_path, parallel, "--processes=3")
    text = " ".join((done.stdout + done.stderr).split())
    assert text.count("warning: boundary_codec loses") == 1
    assert "of the signal between stages 1 and 2" in text


def test_verify_trains_with_and_without_the_codec_of_gradients(tmp_path):
    parallel = {"workers": 2, "plan": "data-parallel", "codec": "accept", "codec_exponent_bits": 2}
    result = json.loads(run_program("verify", tmp_path, parallel, "--processes=2", "--json").stdout)
    losses = result["codec_losses"]
    assert result["equal"] and losses["codecs"] == "codec accept"
    assert losses["with"][0] == losses["without"][0] and losses["with"][2] != losses["without"][2]
    assert sum("of the signal in an all-reduce" in note for note in result["notes"]) == 1


def test_verify_prints_the_first_and_the_last_loss(tmp_path):
    lines = run_program("verify", tmp_path, PIPELINE | {"boundary_codec": "accept"}).stdout.splitlines()
    assert [line.split(":")[0] for line in lines[-3:]] == ["loss of step 0", "loss of step 2", "equal"]
    assert "with boundary_codec accept" in lines[-2]
