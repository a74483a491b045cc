"""`millrace tune`, and the schedules that runs take from its cache. No assertion depends on a time."""

import shutil
from pathlib import Path

import pytest
from runs import TINY, train, weights
from tuning import ONE_RANK, cache_as_winners, kernels, losses, records, tune

LENET = """
[model]
name = "lenet"
[data]
name = "synthetic"
samples = 4
test_samples = 2
[train]
batch = 2
[parallel]
workers = 1
"""


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path / "cache"))
    (tmp_path / "run.toml").write_text(TINY)


def test_a_run_records_its_schedules_and_keeps_them_whatever_the_cache_says_later():
    train("--run-dir", "untuned", *ONE_RANK, "train.epochs=2")
    assert kernels("untuned")["setting"] == "auto"
    assert "schedules" not in kernels("untuned")

    tune(*ONE_RANK)
    shapes = [tuple(record["shape"].values())[:5] for record in records().values()]
    assert (8, 48, 48, 0, 1) in shapes  # a forward pass at the batch size
    assert (48, 48, 8, 1, 0) in shapes  # its weight gradient
    cache_as_winners(depth_block=16)
    output = train("--verbose", "--run-dir", "tuned", *ONE_RANK, "train.epochs=2")
    assert "profiling mlp" in output  # the untuned run's cached profile does not apply
    assert len(kernels("tuned")["schedules"]) == len(shapes)
    assert losses("tuned") == pytest.approx(losses("untuned"), rel=1e-4)
    assert weights("tuned") != weights("untuned")
    train("--run-dir", "resumed", *ONE_RANK, "train.epochs=1")

    cache_as_winners(depth_block=512)
    train("--resume", "resumed", *ONE_RANK, "train.epochs=2")
    train("--run-dir", "planned", "--plan", "tuned/plan.json", *ONE_RANK, "train.epochs=2")
    for run in ("resumed", "planned"):
        assert kernels(run) == kernels("tuned")
        assert weights(run) == weights("tuned")


def test_a_run_loads_generated_code_only_from_its_own_cache_and_gets_equal_weights(monkeypatch):
    tune(*ONE_RANK, generates=True)
    count = len(records())
    assert all(record["compiled"] > 0 for record in records().values())
    cache_as_winners(depth_block=16, generated=True)  # as if the records came from elsewhere
    shutil.rmtree("cache/generated-kernels")
    assert f"{count} of {count} generated kernels were not loaded" in train("--run-dir", "plain", *ONE_RANK)
    assert not Path("cache/generated-kernels").exists()

    tune(*ONE_RANK, generates=True)
    monkeypatch.setenv("CXX", "no-such-compiler")
    assert f"generated kernels: {count}," in train("--verbose", "--run-dir", "generated", *ONE_RANK)
    assert weights("generated") == weights("plain")


def test_each_pass_of_a_convolution_is_tuned_and_checked_against_libtorch():
    Path("run.toml").write_text(LENET)
    tune()
    if "portable" in str(min(records())):
        pytest.skip("convolutions run in libtorch on this processor")
    operators = {record["operator"] for record in records().values()}
    assert operators == {"matmul", "conv-forward", "conv-input-gradient", "conv-weight-gradient"}
