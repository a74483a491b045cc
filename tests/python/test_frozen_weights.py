"""Frozen weights that stay in 16 bits, or are quantized."""

import json
import os
import subprocess
from pathlib import Path

import pytest
import torch
from frozen_model import BATCHES, FILE, Adapted, assert_trains_on_decoded_weights, save_weights, trainer_for
from safetensors.torch import load_file, save_file
from torch import nn
from training import TWO_STAGES, on_meta, only_with_full, sgd, token_batch, token_loss, train_eagerly

import millrace
from millrace import _native
from millrace._convert import convert_training
from millrace._convert.weights.weights import FileWeights

pytestmark = [pytest.mark.usefixtures("isolated"), pytest.mark.filterwarnings("ignore:the last steps")]


def full(*values):
    return pytest.param(*values, marks=only_with_full)


@pytest.mark.parametrize(
    ("quantize", "stored", "dtype", "options"),
    [
        (None, torch.float16, torch.float32, {}),
        ("nf4", torch.bfloat16, torch.bfloat16, {}),
        ("int8", torch.float32, torch.float32, {"train": {"kernels": "libtorch"}}),
        full("nf4", torch.bfloat16, torch.float64, {}),
        full("nf4", torch.bfloat16, torch.float32, {"parallel": TWO_STAGES, "processes": 2}),
        full(
            "nf4", torch.bfloat16, torch.float32, {"parallel": {"workers": 2, "stages": 1, "split": "tensor"}}
        ),
        full("nf4", torch.bfloat16, torch.float32, {"train": {"precision": "bf16"}}),
    ],
)
def test_training_equals_pytorch_on_the_decoded_weights(quantize, stored, dtype, options):
    assert_trains_on_decoded_weights(quantize, stored, dtype, options)


@pytest.mark.parametrize("quantize", [full(None), full("nf4")])
def test_the_chunked_loss_reads_a_compact_head(quantize):
    expected, batches = save_weights(quantize, vocabulary=16400), [token_batch(4, 200, 0)] * 2
    losses = train_eagerly(expected, sgd(expected), token_loss, batches)
    with trainer_for(quantize, vocabulary=16400, parallel={"workers": 1, "microbatches": 1}) as trainer:
        assert [trainer.step(batch) for batch in batches] == pytest.approx(losses, rel=1e-5)


def test_products_and_embeddings_make_no_float32_copy():
    save_weights(None)
    model = on_meta(Adapted)
    converted = convert_training(model, BATCHES[0], token_loss, weights=FileWeights(model, FILE))
    microbatch, values = converted.native.microbatch(converted.flatten(BATCHES[0]), 0, 4), []
    with torch.profiler.profile(record_shapes=True) as profile:
        for layer in range(len(converted.manifest["layers"])):
            values, _ = converted.native.forward(layer, microbatch, values, {}, 0, 0)
    copied = [event.input_shapes[0] for event in profile.events() if event.name == "aten::copy_"]
    assert copied.count([40, 70]) == 1  # for the sum
    assert not any(shape in copied for shape in ([70, 40], [45, 40], [40, 45]))


def test_a_quantized_run_keeps_the_originals_and_resumes_only_in_its_format():
    expected, tokens = save_weights("nf4"), BATCHES[0][0]
    losses = train_eagerly(expected, sgd(expected), token_loss, BATCHES)
    with trainer_for("nf4", run_dir="run") as trainer:
        trainer.step(BATCHES[0])
    for other in (None, "int8"):
        with (
            pytest.raises(millrace.Error, match="quantize = 1 in int8, 2 in nf4"),
            trainer_for(other, resume="run") as trainer,
        ):
            trainer.step(BATCHES[1])
    with trainer_for("nf4", resume="run") as trainer:
        assert trainer.step(BATCHES[1]) == pytest.approx(losses[1], rel=1e-5)
        torch.testing.assert_close(trainer.predict(tokens), expected(tokens).detach())
        trainer.export_weights("out")
        for state in (trainer.state_dict(), _native.map_weights("out"), load_file(f"run/model/{FILE}")):
            for name in ("embedding.weight", "up.weight"):
                assert torch.equal(state[name].float(), load_file(FILE)[name].float())
        with pytest.raises(millrace.Error, match="out of range"):
            trainer.predict(tokens + 45)

    manifest, mapped = (
        json.loads(Path("run/model/model.json").read_text()),
        _native.map_weights("run/model/" + FILE),
    )
    for name in ("missing", "up.bias", "adapters.0.weight", "embedding.weight"):
        manifest["quantized"]["nf4"] = [name]
        with pytest.raises(millrace.Error, match=f"{name}. is (not a constant|listed twice)"):
            _native.Model(json.dumps(manifest), mapped)


@only_with_full
def test_the_command_line_runs_a_quantized_folder(has_methods):
    def make():
        return nn.Sequential(nn.Flatten(), nn.Linear(36, 40).requires_grad_(False), nn.Linear(40, 3))

    save_file(make().bfloat16().state_dict(), FILE)
    batch = torch.randn(4, 1, 6, 6), torch.randint(3, (4,))
    millrace.convert(on_meta(make), batch, "folder", nn.CrossEntropyLoss(), weights=FILE, quantize="nf4")
    Path("run.toml").write_text(
        '[model]\npath = "folder"\n[data]\nname = "synthetic"\nheight = 6\nwidth = 6\nclasses = 3\n'
        "[train]\nmax_steps = 1\n[parallel]\nworkers = 1\n"
    )
    for command in (
        "train run.toml --run-dir run",
        "eval run",
        "verify run.toml",
        "profile run.toml --kernels" if has_methods else "profile run.toml",
        "export run --out out.safetensors",
    ):
        subprocess.run([os.environ["MILLRACE"], *command.split()], check=True, timeout=120)
    assert torch.equal(load_file("out.safetensors")["1.weight"], load_file(FILE)["1.weight"])


def test_quantize_is_rejected_where_it_cannot_apply():
    save_weights(None)
    with pytest.raises(millrace.Error, match='expected "int8", "nf4" or None'):
        trainer_for(4)
    with pytest.raises(millrace.Error, match="on the meta device"):
        trainer_for("nf4", weights=None)
    model = on_meta(Adapted).requires_grad_()
    with pytest.raises(millrace.Error, match="the model has none"):
        millrace.convert(model, BATCHES[0], "folder", token_loss, weights=FILE, quantize="int8")
