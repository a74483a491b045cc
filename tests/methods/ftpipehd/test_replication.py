"""Survivors of a lost process continue from replicas in memory (FTPipeHD)."""

import json
import os
import re
import signal
from pathlib import Path

import numpy as np
import pytest
from checkpoint_files import load_tensors
from runs import FULL, TINY, events, finish, latest, start, start_hosts, train, train_command, wait_until

CHAIN, GLOBAL, STEPS = 10, 40, 240
JOB = [f"data.samples={8 * STEPS}", "train.lr=0.01", "train.dtype=float64", "train.checkpoint_every_epochs=0"]
FOUR_STAGES = [
    "parallel.workers=4",
    "parallel.stages=4",
    "parallel.plan=ftpipehd",
    "parallel.link_delay_s=0.002",  # so that the run outlasts the faults
    f"parallel.chain_replication_steps={CHAIN}",
    *("--run-dir", "run"),
]
BOTH = [*FOUR_STAGES, f"parallel.global_replication_steps={GLOBAL}"]


@pytest.fixture(autouse=True)
def tiny_run(in_empty_folder):
    Path("run.toml").write_text(TINY)


@pytest.fixture
def hosts():
    processes = []

    def start_four(*words):
        processes.extend(start_hosts(["."] * 4, *JOB, *words))
        return processes

    yield start_four
    for process in processes:
        process.kill()
        process.wait()


def wait_for_step(step, leader):
    wait_until(lambda: len(events("run", "step")) >= step, leader)


def assert_unbroken_bits():
    """One microbatch under a flush computes the same bits on any cut, so any other restored state shows."""
    train(*JOB, "--run-dir", "whole")
    expected, found = (load_tensors(latest(run)) for run in ("whole", "run"))
    assert found.keys() == expected.keys()
    for name, tensor in expected.items():
        assert np.array_equal(found[name], tensor), name
    assert [event["step"] for event in events("run", "step")] == list(range(1, STEPS + 1))


def test_one_process_is_lost_and_later_a_second(hosts):
    processes = hosts(*BOTH, "--verbose")
    wait_for_step(25, processes[0])
    processes[2].kill()
    wait_until(lambda: events("run", "recovery"), processes[0])
    wait_for_step(events("run", "recovery")[0]["step"] + 25, processes[0])
    processes[3].kill()
    assert "replication sent" in finish(processes[0])
    finish(processes[1])
    recoveries = events("run", "recovery")
    assert [(event["method"], event["workers"]) for event in recoveries] == [("regroup", 3), ("regroup", 2)]
    assert all(event["steps_lost"] <= CHAIN for event in recoveries)
    assert len(json.loads(Path("run/plan.json").read_text())["stages"]) == 2
    assert_unbroken_bits()


def lose_neighbours(processes):
    wait_for_step(55, processes[0])
    for kind in (signal.SIGSTOP, signal.SIGKILL):  # so that neither outlives the other
        for process in processes[1:3]:
            process.send_signal(kind)


def test_neighbours_that_die_together_come_from_the_global_replica(hosts):
    processes = hosts(*BOTH)
    lose_neighbours(processes)
    finish(processes[0])
    (recovery,) = events("run", "recovery")
    assert recovery["step"] % GLOBAL == 0
    assert recovery["steps_lost"] <= GLOBAL
    assert_unbroken_bits()


def test_without_a_complete_replica_the_run_fails_and_says_why(hosts):
    processes = hosts(*FOUR_STAGES)
    lose_neighbours(processes)
    assert "global_replication_steps" in finish(processes[0], 1)


@pytest.mark.skipif(not FULL, reason="runs with --full")
def test_the_launcher_lets_the_survivors_continue():
    launcher = start(*train_command(*JOB, *BOTH, "--processes", "4"))
    wait_for_step(25, launcher)
    children = Path(f"/proc/{launcher.pid}/task/{launcher.pid}/children").read_text().split()
    (victim,) = [
        pid
        for pid in children
        if b"MILLRACE_PROCESS=1" in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    ]
    os.kill(int(victim), signal.SIGKILL)
    finish(launcher)
    assert [event["method"] for event in events("run", "recovery")] == ["regroup"]
    assert_unbroken_bits()


def test_replication_sends_each_share_once_and_is_a_small_part_of_the_traffic():
    """At the paper's intervals. The share depends on the ratio of state to boundary tensors."""
    layout = ["parallel.workers=4", "parallel.stages=4", "parallel.plan=equal-layers", "--processes", "4"]
    intervals = {"chain": 50, "global": 100}
    settings = [f"parallel.{kind}_replication_steps={steps}" for kind, steps in intervals.items()]
    output = train(*JOB, *layout, *settings, "--verbose", "--run-dir", "run")
    reported = 1000 * float(re.search(r"replication sent ([\d.]+) kB", output)[1])

    first_stage = json.loads(Path("run/plan.json").read_text())["stages"][0]["layers"]
    tensors = json.loads((latest("run") / "manifest.json").read_text())["tensors"]
    sent_once = sum(8 * np.prod(each["shape"]) for each in tensors if each["layer"] not in first_stage)
    snapshots = sum(1 + STEPS // steps for steps in intervals.values())
    assert reported == pytest.approx(snapshots * sent_once, abs=50)  # printed in units of 0.1 kB

    ranks = json.loads(Path("run/trace.json").read_text())["ranks"]
    transferred = sum(event.get("bytes", 0) for rank in ranks for event in rank["events"])
    pipeline = transferred / 2  # a send and a receive record each message
    assert reported <= 0.05 * (pipeline + reported)


def test_a_divergence_is_not_mistaken_for_a_lost_process(hosts):
    processes = hosts(*BOTH, "train.lr=1e200")
    assert "diverged" in finish(processes[0], 1)
    assert not events("run", "recovery")


@pytest.mark.skipif(not FULL, reason="needs mpirun, which ./check --full installs")
def test_mpi_is_rejected():
    as_root = {"OMPI_ALLOW_RUN_AS_ROOT": 1, "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": 1}
    assert "cannot regroup" in train(*BOTH, "--processes", "2", "--backend", "mpi", status=2, **as_root)
