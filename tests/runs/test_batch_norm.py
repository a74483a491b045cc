"""Layouts that no key lets divide the statistics give a builtin ResNet one worker's result."""

import json
from pathlib import Path

import pytest
from runs import events, latest, train

# The last layers see one pixel, and the last step leaves a replica without samples.
RESNET = """
[model]
name = "resnet18"
width = 2
[data]
name = "synthetic"
samples = 21
test_samples = 8
height = 8
width = 8
[train]
batch = 8
lr = 0.001
dtype = "float64"
"""
TWO_REPLICAS = ["parallel.workers=2", "parallel.replicas=2"]


@pytest.fixture(autouse=True)
def resnet(work_folder):
    Path("run.toml").write_text(RESNET)


def losses(folder, *words):
    """Those of the steps, and then the test loss, which depends on the running statistics."""
    train("--run-dir", folder, *words)
    return [event["loss"] for event in events(folder, "step") + events(folder, "eval")]


def test_layouts_give_the_result_of_one_worker():
    expected = losses("one", "-n", "1")
    assert len(expected) == 4
    layouts = [
        ["--processes", "2"],
        ["parallel.workers=3", "parallel.replicas=3", "parallel.recompute=layer"],
        ["parallel.workers=3", "parallel.stages=2"],
        ["parallel.workers=3", "parallel.stages=2", "parallel.plan=auto"],
    ]
    for index, words in enumerate(layouts):
        assert losses(f"run{index}", *words) == pytest.approx(expected, rel=1e-9), words


def test_unequal_replicas_need_a_key():
    keys = ["parallel.workers=3", "parallel.replicas=[2, 1]"]
    assert "per_replica" in train(*keys, status=2)
    train(*keys, "train.batch_norm=per_replica")


def test_a_run_of_an_earlier_release_keeps_its_statistics_per_replica():
    keys = [*TWO_REPLICAS, "train.batch_norm=per_replica"]
    expected = losses("whole", *keys, "train.epochs=3")
    train("--run-dir", "earlier", *keys)
    file = latest("earlier") / "manifest.json"
    manifest = json.loads(file.read_text())
    manifest["identity"]["values"]["train.batch_norm"] = "per_microbatch"
    file.write_text(json.dumps(manifest))
    train("--run-dir", "second", "--resume", "earlier", *TWO_REPLICAS, "train.epochs=2")
    found = losses("third", "--resume", "second", *TWO_REPLICAS, "train.epochs=3")
    assert found[-1] == expected[-1]


def test_a_resumed_run_goes_on_sharing_its_statistics():
    expected = losses("whole", *TWO_REPLICAS, "train.epochs=2")
    train("--run-dir", "first", *TWO_REPLICAS)
    assert losses("second", "--resume", "first", *TWO_REPLICAS, "train.epochs=2")[-1] == expected[-1]
