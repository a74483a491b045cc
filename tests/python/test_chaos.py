"""A few faults under max_restarts. test_chaos_slow.py injects hundreds."""

import json
import os
import signal
from pathlib import Path

import chaos
from training import only_with_full


@only_with_full
def test_a_disturbed_pipeline_ends_with_the_bits_of_the_unbroken_run():
    runs = chaos.Chaos(chaos.PIPELINE, processes=2, seed=1)
    recoveries = runs.check(
        [("kill", "startup"), ("kill", "training"), ("signal", "training"), ("freeze", "training")]
    )
    print(runs.summary())
    causes = " ".join(recovery["cause"] for recovery in recoveries)
    assert "killed by signal 9" in causes
    assert "stopped by a signal" in causes
    for recovery in recoveries:
        assert (recovery["method"], recovery["workers"]) == ("restart", 3)
        assert 0 <= recovery["step"] <= recovery["step"] + recovery["steps_lost"] <= chaos.STEPS


@only_with_full
def test_a_single_process_is_restarted_with_the_state_of_its_rule():
    runs = chaos.Chaos(chaos.DECENTRALIZED, processes=1, seed=2)
    assert len(runs.check([("kill", "training")])) == 1


def test_min_workers_plans_again_for_those_that_are_left():
    chaos.write_config('workers = 3\nplan = "data-parallel"\nmax_restarts = 1\nmin_workers = 2\n')
    with chaos.Run("--processes", 3, "--run-dir", "run") as run:
        assert run.read_until(lambda: run.step >= 20), run.tail()
        os.kill(run.processes()[1], signal.SIGKILL)
        assert run.read_until(lambda: run.restarts == 1 and run.step > 0), run.tail()
        assert len(run.processes()) == 2
        assert run.finish() == 0, run.tail()
    [recovery] = chaos.events("run", "recovery")
    assert (recovery["method"], recovery["workers"]) == ("restart", 2)
    assert recovery["step"] >= 14
    assert "process 1 " in recovery["cause"]
    assert json.loads(Path("run/plan.json").read_text())["workers"] == 2
    assert chaos.latest_checkpoint("run").name == f"step-{chaos.STEPS:08}"
