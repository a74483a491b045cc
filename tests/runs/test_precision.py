"""`millrace train` in mixed precision."""

import json
from itertools import pairwise
from pathlib import Path
from statistics import mean

import pytest
from runs import TINY, TWO_STAGES, events, latest, train, weights

SMALL_GPT = f"""
[model]
name = "gpt"
layers = 2
width = 32
heads = 2
[data]
name = "text"
path = "{Path(__file__).parents[2] / "LICENSE"}"
length = 16
[train]
batch = 8
epochs = 1000
max_steps = 200
eval_every_epochs = 0
checkpoint_every_epochs = 0
optimizer = "adam"
lr = 0.003
"""


def test_bf16_learns_like_float32():
    Path("run.toml").write_text(SMALL_GPT)
    losses = {}
    for precision in ("full", "bf16"):
        output = train("--run-dir", precision, f"train.precision={precision}", *TWO_STAGES)
        losses[precision] = [event["loss"] for event in events(precision, "step")]
    assert len(losses["bf16"]) == 200
    assert losses["bf16"] != losses["full"]
    assert mean(losses["full"][-10:]) < 0.7 * losses["full"][0]
    assert losses["bf16"][-1] == pytest.approx(losses["full"][-1], rel=0.02)
    assert ("no bf16 instructions" in output) == ("bf16" not in Path("/proc/cpuinfo").read_text())


def test_fp16_resumes_with_its_loss_scale():
    Path("run.toml").write_text(TINY + 'precision = "fp16"\nloss_scale = 4e6\nloss_scale_steps = 3\n')
    layout = ["--processes", "2", *TWO_STAGES]
    train("--run-dir", "whole", "train.epochs=4", *layout)
    steps = events("whole", "step")
    assert steps[0]["skipped"] and steps[1]["loss_scale"] == 2e6
    assert any(b["loss_scale"] > a["loss_scale"] for a, b in pairwise(steps))

    train("--run-dir", "parts", "train.epochs=2", *layout)
    saved = json.loads((latest("parts") / "manifest.json").read_text())["loss_scale"]
    assert saved["scale"] == steps[8]["loss_scale"]
    train("--run-dir", "parts", "--resume", "auto", "train.epochs=4", *layout)
    assert weights("parts") == weights("whole")


def test_fp16_stops_once_the_scale_cannot_fall():
    Path("run.toml").write_text(TINY + 'precision = "fp16"\nloss_scale = 8\nlr = 1e6\nepochs = 9\n')
    assert "training has diverged" in train("--run-dir", "run", status=1)
    assert [event["loss_scale"] for event in events("run", "step") if "skipped" in event] == [8, 4, 2, 1]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (["train.precision=bfloat16"], "bf16"),
        (["train.precision=fp16", "train.loss_scale=0"], "expected 1 to 2^40"),
        (["train.precision=bf16", "train.dtype=float64"], "the master weights are float32"),
        (["train.precision=fp16", "parallel.schedule=pipedream"], "agree on an overflow"),
    ],
)
def test_rejections(settings, message):
    Path("run.toml").write_text(TINY)
    assert message in train(*settings, status=2)
