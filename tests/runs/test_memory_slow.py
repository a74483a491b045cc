"""Saving and resuming need memory for a process's share, not for the model."""

import os

import pytest
from runs import start_hosts

MODEL = ["model.depth=18", "model.width=1536", "train.batch=16", "parallel.workers=4"]
STATE_MB = 2 * 151  # weights and momentum
LAYOUTS = {
    "stages": ["parallel.stages=4", "parallel.plan=equal-layers"],
    "zero-1": ["parallel.plan=data-parallel", "parallel.shard=zero-1"],
}


def peaks_mb(*words):
    peaks = []
    for process in start_hosts(["."] * 4, *MODEL, *words):
        output = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        assert process.returncode == 0, output
        peaks.append(usage.ru_maxrss / 1000)
    return peaks


@pytest.mark.parametrize("layout", LAYOUTS)
def test_no_process_gathers_the_state(layout):
    peaks_mb(*LAYOUTS[layout], "--dry-run")  # profiles, which does need the whole model
    saving = peaks_mb(*LAYOUTS[layout], "--run-dir", "run")
    resuming = peaks_mb(*LAYOUTS[layout], "--resume", "run", "train.epochs=2")
    print(f"{layout}: saving {saving}, resuming {resuming} MB")
    assert max(saving + resuming) < max(saving[1:]) + STATE_MB / 3
