"""What `millrace train` prints."""

import contextlib
import json
import os
import subprocess
from pathlib import Path

from runs import LABELS, MILLRACE, TWO_STAGES, events, finish, labels, start_hosts, train, train_command


def test_a_log_is_short_and_the_report_has_the_rest():
    output = train(*TWO_STAGES, "train.epochs=30", "parallel.rule=easgd", "--run-dir", "run")
    assert labels(output) == LABELS
    assert "note: rule easgd has no effect" in output
    assert "step 1/120" in output and "step 120/120" in output
    assert len(output.splitlines()) < len(events("run", "eval"))
    assert "\r" not in output
    assert "plain data parallel" in Path("run/report.html").read_text()


def test_a_terminal_gets_one_line_of_progress():
    window, terminal = os.openpty()
    with subprocess.Popen([MILLRACE, *train_command("train.epochs=3")], stdout=terminal) as child:
        os.close(terminal)
        shown = b""
        with contextlib.suppress(OSError):  # the terminal has closed
            while part := os.read(window, 4096):
                shown += part
        os.close(window)
    assert child.returncode == 0
    rows = [row.split("\r")[-1].replace("\x1b[K", "") for row in shown.decode().split("\r\n")]
    assert labels("\n".join(rows)) == LABELS
    assert [row[:25] for row in rows if row.startswith(("epoch", "profil"))] == ["epoch 3 [##########] 100%"]


def test_recovery_keys_leave_the_workers_to_the_processes():
    keys = ["parallel.max_restarts=1", "parallel.min_workers=2", "parallel.chain_replication_steps=2"]
    assert "in 2 processes" in train("--processes", "2", "--run-dir", "run", *keys)
    assert "\nworkers = 2\n" in Path("run/config.toml").read_text()
    assert "parallel.min_workers" in train(*keys, status=2)


def test_so_it_has_under_another_launcher_and_verbose_shows_the_tables(measured_costs):
    output, _ = map(finish, start_hosts(["a", "b"], "--verbose", "--run-dir", "run"))
    assert json.loads(Path("a/run/plan.json").read_text())["workers"] == 2
    for part in ("plain data parallel", "after epoch 1", "checkpoint at step", "step: predicted"):
        assert part in output
