"""Peak memory, with the report at the run's end, does not grow with the number of steps."""

import json
import os
import subprocess

import pytest


def peak_kib(schedule, steps):
    settings = [
        f"parallel.schedule={schedule}",
        "parallel.microbatches=1",
        "data.samples=80000",
        f"train.epochs={steps // 10_000}",
    ]
    command = [os.environ["MILLRACE"], "train", "run.toml", f"--run-dir={steps}"]
    process = subprocess.Popen([*command, *(f"--set={setting}" for setting in settings)])
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    assert process.returncode == 0
    return usage.ru_maxrss


@pytest.mark.parametrize("schedule", ["1f1b", "pipedream"])
def test_a_million_steps_take_little_more_memory_than_a_tenth_of_them(millrace, schedule):
    assert peak_kib(schedule, 1_000_000) <= 1.3 * peak_kib(schedule, 100_000)
    assert json.loads(millrace("report", "1000000", "--json"))["steps"] == 1_000_000
    assert json.loads(millrace("replay", "1000000", "--json"))["replayed_step_s"] > 0
