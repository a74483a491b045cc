"""bench/scaling.py, the bounds on process 0's share that it shows, and bench/llama_link.py."""

import json
import statistics
import subprocess
import sys
from pathlib import Path

import pytest

BENCH = Path(__file__).parents[2] / "bench"
sys.path.insert(0, str(BENCH))

import scaling  # noqa: E402

pytestmark = pytest.mark.usefixtures("measured_costs")


def assert_process_0_is_typical(counts):
    for column, values in counts.items():
        if column != "sockets":
            assert 0 < values[0] <= 1.2 * statistics.median(values), (column, values)


@pytest.mark.parametrize(("layout", "passes"), [("data-parallel", 2), ("zero-3", 3)])
def test_real_processes_send_a_rings_bytes_with_no_more_threads(layout, passes, tmp_path_factory):
    model_mb = 4 * scaling.DEPTH * scaling.WIDTH * (scaling.WIDTH + 1) / 1e6
    threads = []
    for processes in (4, 8, 16):
        counts = scaling.count_real(layout, processes, tmp_path_factory.mktemp("run"))
        threads.append(max(counts.pop("threads")))
        assert_process_0_is_typical(counts)
        # Padding and the steps' scalars add a little.
        ring_mb = passes * model_mb * (processes - 1) / processes
        assert counts["MB sent per step"] == pytest.approx([ring_mb] * processes, rel=0.01)
    assert max(threads) == threads[0]


@pytest.mark.parametrize("plan", scaling.SIMULATED_PLANS)
def test_process_0_is_typical_of_1024_simulated_ones(plan, tmp_path):
    _, counts = scaling.count_simulated(plan, tmp_path)
    assert len(counts["transfer threads"]) == 1024
    assert max(counts["transfer threads"]) <= 5  # two neighbours and one group
    assert_process_0_is_typical(counts)


def test_every_system_trains_the_same_llama_over_the_link(tmp_path):
    options = ["--regimes=link-bound", "--rounds=1", "--steps=1", f"--json={tmp_path}/rounds.json"]
    options += ["--layouts", "data-parallel", "zero-3", "planned"]
    done = subprocess.run([sys.executable, BENCH / "llama_link.py", *options], timeout=1200, check=False)
    if done.returncode == 77:
        pytest.skip("cannot make network namespaces")
    assert done.returncode == 0  # the script compares the losses
    rounds = json.loads((tmp_path / "rounds.json").read_text())["link-bound"]
    assert set(rounds) == {"ddp", "fsdp2", "data-parallel", "zero-3", "planned"}
    assert "shard zero-3" in rounds["zero-3"][0]["layout"]
