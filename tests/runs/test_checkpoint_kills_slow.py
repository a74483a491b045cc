"""A process is killed in the middle of a save, 50 times. Every resume equals the unbroken run."""

import os
import random
import signal
import time
from pathlib import Path

import pytest
from checkpoint_files import digest
from runs import finish, latest, start, start_hosts, train_command, wait_until

SEED = 1
SETTINGS = [
    "model.width=256",
    "data.samples=80000",
    "train.lr=0.001",
    "train.checkpoint_every_steps=2",
    "parallel.plan=data-parallel",
]
CHECKPOINTS = Path("run/checkpoints")


def saved_step():
    return int(latest("run").name[5:]) if (CHECKPOINTS / "latest").exists() else 0


def kill_during_a_save(processes, chance):
    """Freezes the run at random moments, until it is found with an unfinished checkpoint."""
    deadline, killed = time.monotonic() + 120, False
    while not killed:
        assert time.monotonic() < deadline
        time.sleep(chance.uniform(0, 0.03))
        for process in processes:
            process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            assert process.poll() is None, process.communicate()[0]
        if killed := any(CHECKPOINTS.glob(".step-*")):
            chance.choice(processes).kill()
        for process in processes:
            process.send_signal(signal.SIGCONT)
    for process in processes:
        output = process.communicate(timeout=120)[0]
        assert process.returncode != 0, output


@pytest.mark.parametrize(
    ("count", "shard", "in_background", "kills"),
    [(2, "none", "true", 20), (2, "zero-3", "true", 10), (2, "none", "false", 10), (1, "none", "true", 10)],
)
def test_every_resume_equals_the_unbroken_run(count, shard, in_background, kills):
    def launch(*words):
        words = [*SETTINGS, f"parallel.workers={count}", f"parallel.shard={shard}", *words]
        return start_hosts(["."] * count, *words) if count > 1 else [start(*train_command(*words))]

    resuming = [f"train.checkpoint_in_background={in_background}", "--run-dir", "run", "--resume", "auto"]
    chance, found = random.Random(SEED), {}
    for _ in range(kills):
        before, processes = saved_step(), launch(*resuming)
        try:
            wait_until(lambda before=before: saved_step() > before, *processes)
            kill_during_a_save(processes, chance)
        finally:
            for process in processes:
                process.kill()
        for folder in CHECKPOINTS.glob("step-*"):
            assert found.setdefault(folder.name, digest(folder)) == digest(folder)

    end = f"train.max_steps={saved_step() + 4}"
    for words in (resuming, ["train.keep_checkpoints=0", "--run-dir", "unbroken"]):
        for process in launch(end, *words):
            finish(process)
    found[latest("run").name] = digest(latest("run"))
    assert len(found) > kills
    assert found == {name: digest(Path("unbroken/checkpoints", name)) for name in found}, f"seed {SEED}"
    assert not any(CHECKPOINTS.glob(".step-*"))
