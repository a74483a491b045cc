"""Runs `millrace train` while killing, freezing and signalling it at seeded random moments."""

import contextlib
import json
import os
import random
import select
import signal
import statistics
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path

from checkpoint_files import content

DEADLINE_S = 300
STEPS = 640
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP)

_CONFIG = f"""
[model]
name = "mlp"
depth = 4
width = 16
[data]
name = "synthetic"
samples = 768
test_samples = 48
[train]
batch = 24
epochs = {STEPS // 32}
momentum = 0.9
lr = 0.01
checkpoint_every_steps = 7
[parallel]
cluster = "cluster.toml"
"""
_CLUSTER = (
    "[device]\nmemory_bytes = 4e9\n[[level]]\nsize = 4\nbandwidth_bytes_per_s = 1e9\nlatency_s = 5e-5\n"
)

# Each has one possible plan, so that no measurement changes the result.
PIPELINE = 'workers = 3\nplan = "equal-layers"\nstages = 3\nschedule = "1f1b"\nmicrobatches = 4\n'
DATA_PARALLEL = 'workers = 2\nplan = "data-parallel"\nrule = "bsp"\n'
DECENTRALIZED = 'workers = 2\nplan = "data-parallel"\nrule = "decentralized"\n'


def write_config(parallel):
    Path("cluster.toml").write_text(_CLUSTER)
    Path("run.toml").write_text(_CONFIG + parallel)


def default_signals():
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_DFL)


def latest_checkpoint(run_dir):
    checkpoints = Path(run_dir, "checkpoints")
    return checkpoints / (checkpoints / "latest").read_text().strip()


def events(run_dir, kind):
    lines = map(json.loads, Path(run_dir, "metrics.jsonl").read_text().splitlines())
    return [line for line in lines if line["event"] == kind]


class Run:
    """One `millrace train run.toml`. It cannot get far ahead of the test, which reads its output."""

    def __init__(self, *options):
        self.launcher = subprocess.Popen(
            [os.environ["MILLRACE"], "train", "run.toml", "--json", *map(str, options)],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            preexec_fn=default_signals,
        )
        self.restarts = 0
        self.step = 0  # the last one of the current attempt; 0 before its first
        self.first_step_s = None  # of the current attempt, by time.monotonic()
        self.text = []
        self._rest = b""

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.launcher.kill()
        self.launcher.wait()
        self.launcher.stdout.close()

    def read_until(self, condition):
        """False if the output ends first."""
        deadline = time.monotonic() + DEADLINE_S
        while not condition():
            assert time.monotonic() < deadline, self.tail()
            if b"\n" in self._rest:
                line, self._rest = self._rest.split(b"\n", 1)
                self._take(line.decode(errors="replace"))
            elif select.select([self.launcher.stdout], [], [], 0.002)[0]:
                data = os.read(self.launcher.stdout.fileno(), 4096)
                if not data:
                    return False
                self._rest += data
        return True

    def _take(self, line):
        if line.startswith('{"event": "step"'):
            with contextlib.suppress(json.JSONDecodeError):
                self.step = json.loads(line)["step"]
            self.first_step_s = self.first_step_s or time.monotonic()
            return
        self.text.append(line)
        if "millrace: " in line and f"; restart {self.restarts + 1} of " in line:
            self.restarts += 1
            self.step, self.first_step_s = 0, None

    def processes(self):
        """The launcher's children, in the order of their numbers."""
        pid = self.launcher.pid
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]

    def finish(self):
        self.read_until(lambda: False)
        return self.launcher.wait(DEADLINE_S)

    def tail(self):
        return "\n".join(self.text[-20:])


@dataclass
class Chaos:
    """Compares disturbed runs of one layout with its unbroken run."""

    parallel: str
    processes: int
    seed: int
    kills: int = 0  # that caused a restart
    recovery_s: list = field(default_factory=list)  # from a kill to the next step

    def __post_init__(self):
        self._random = random.Random(self.seed)
        self._runs = 0
        write_config(self.parallel)
        start_s = time.monotonic()
        with Run("--processes", self.processes, "--run-dir", "unbroken") as run:
            assert run.finish() == 0, run.tail()
        self._startup_s = run.first_step_s - start_s

    def check(self, faults):
        """``faults`` are pairs of "kill", "freeze" or "signal" and "startup", "training" or "end"."""
        self._runs += 1
        run_dir = f"run-{self._runs}"
        options = ["--processes", self.processes, "--run-dir", run_dir]
        options += ["--set", "parallel.max_restarts=50", "--set", "parallel.timeout_s=6"]
        faults = list(faults)
        resume, restarts = [], 0
        while True:
            with Run(*options, *resume) as run:
                signalled = self._disturb(run, faults)
                status = run.finish()
            restarts += run.restarts
            if status == 0:
                break
            assert signalled and status in (130, 143), f"seed {self.seed}, {run_dir}: {run.tail()}"
            resume = ["--resume", "auto"]

        checkpoint, expected = latest_checkpoint(run_dir), latest_checkpoint("unbroken")
        assert checkpoint.name == expected.name == f"step-{STEPS:08}"
        same = content(checkpoint) == content(expected)
        assert same, f"seed {self.seed}, {run_dir}: other bits than the unbroken run"
        assert Path(run_dir, "report.html").exists()
        recoveries = events(run_dir, "recovery")
        assert len(recoveries) <= restarts
        return recoveries

    def _disturb(self, run, faults):
        """Takes faults off the list until the run ends or is signalled, which it returns."""
        killed_s = None
        while faults:
            kind, moment = faults.pop(0)
            reached = self._await(run, moment, len(faults))
            self._record(run, killed_s)
            killed_s = None
            victims = run.processes() if reached else []
            if not victims:
                return False
            if kind == "signal":
                run.launcher.send_signal(self._random.choice(STOP_SIGNALS))
                return True
            restarts, fault_s = run.restarts, time.monotonic()
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._random.choice(victims), signal.SIGKILL if kind == "kill" else signal.SIGSTOP)
            if run.read_until(lambda before=restarts: run.restarts > before) and kind == "kill":
                self.kills += 1
                killed_s = fault_s
        run.read_until(lambda: run.step > 0)
        self._record(run, killed_s)
        return False

    def _record(self, run, killed_s):
        if killed_s is not None and run.first_step_s is not None:
            self.recovery_s.append(run.first_step_s - killed_s)

    def _await(self, run, moment, faults_left):
        """A save follows every seventh step, so a moment of training is often within one."""
        share, jitter = self._random.random(), self._random.random()
        if moment == "startup":
            delay_s = share * self._startup_s
        elif run.read_until(lambda: run.step > 0):
            # At most the first half, so that the run is still there when its output has been read.
            room = max(STEPS // 2 - run.step, 0) / (faults_left + 1)
            step = STEPS if moment == "end" else run.step + int(share * room)
            run.read_until(lambda: run.step >= step)
            delay_s = jitter * (0.1 if moment == "end" else 0.01)
        else:
            return False
        due_s = time.monotonic() + delay_s
        if moment == "training":
            time.sleep(delay_s)
        return run.read_until(lambda: time.monotonic() >= due_s and bool(run.processes()))

    def summary(self):
        times = self.recovery_s or [float("nan")]
        return (
            f"{self.kills} kills in {self._runs} runs; from a kill to the next step: "
            f"median {statistics.median(times):.1f} s, maximum {max(times):.1f} s"
        )
