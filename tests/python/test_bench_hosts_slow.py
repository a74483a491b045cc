"""The benchmarks across hosts at their tiny size. They compare the sides' losses and tokens themselves."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

BENCH = Path(__file__).parents[2] / "bench"
sys.path.insert(0, str(BENCH))

from hosts.shapes import FLOAT_BYTES, TINY  # noqa: E402

WEIGHT_BYTES = FLOAT_BYTES * TINY.parameters


def measure(command):
    words = [sys.executable, BENCH / "across_hosts.py", *command.split(), "--size=tiny", "--json=found.json"]
    status = subprocess.run(words, timeout=1200, check=False).returncode
    if status == 77:
        pytest.skip("cannot make network namespaces")
    assert status == 0
    return json.loads(Path("found.json").read_text())


def test_every_side_trains_the_same_model_over_a_delayed_link():
    sides = ["millrace", "pipeline", "pipeline-v", "fsdp2"]
    found = measure(f"speed --rounds=1 --round-trip-ms=10 --sides {' '.join(sides)}")
    assert list(found["step_s"]) == sides
    assert all(len(losses) == 3 and losses[2] < losses[0] for losses in found["losses"].values())


def test_every_side_trains_the_same_adapters_beside_a_slow_host():
    found = measure(
        "speed --workload=sft-lora --rounds=1 --half-speed --assumed-speeds 0.5 --sides millrace ddp"
    )
    assert list(found["step_s"]) == ["millrace", "ddp", "millrace@0.5"]


def test_a_step_sends_little_but_the_boundary_tensors_also_after_resuming():
    found = measure("memory --equal-speeds")
    for script in ("train-and-save", "resume"):
        step = found["phases"][script]["step 4"]
        assert found["boundary_bytes"] <= step["sent_bytes"] <= 1.2 * found["boundary_bytes"] + 1e6
        assert len(step["peak_bytes"]) == 4 and min(step["peak_bytes"]) > 0


def test_generating_and_saving_an_adapter_move_no_frozen_weight():
    found = measure("generate --rounds=1 --tokens=4")
    for model in found.values():
        (run,) = model["runs"]["millrace"]
        assert 0 < run["waits"] <= 2 * 3 * 4  # per worker and token
        assert run["sent_bytes"] / 4 < WEIGHT_BYTES / 10
    assert found["lora"]["saving_bytes"] < WEIGHT_BYTES / 100


def test_every_host_compares_resident_sides_under_quotas():
    words = [sys.executable, BENCH / "every_host.py", "lora-2", "--tiny", "--rounds=1", "--json=found.json"]
    status = subprocess.run(words, timeout=1200, check=False).returncode
    if status == 77:
        pytest.skip("cannot make network namespaces or control groups")
    assert status == 0
    sides = json.loads(Path("found.json").read_text())["lora-2"]["sides"]
    assert list(sides) == ["Millrace", "one host", "DDP"]
    assert "predicted" in sides["Millrace"]["layout"]
    assert sides["Millrace"]["trace"]["compute_s"].keys() == {"host0", "host1"}
