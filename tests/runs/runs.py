"""Starts `millrace train` on a tiny model, alone or as processes with folders of their own."""

import csv
import json
import os
import re
import secrets
import socket
import subprocess
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "support"))

from checkpoint_files import digest

MILLRACE = os.environ["MILLRACE"]
FULL = os.environ.get("MILLRACE_FULL") == "1"
TINY = """
[model]
name = "mlp"
depth = 4
width = 8
[data]
name = "synthetic"
samples = 32
test_samples = 8
height = 4
width = 4
[train]
batch = 8
momentum = 0.9
"""
TWO_STAGES = ["parallel.workers=2", "parallel.stages=2", "parallel.plan=equal-layers"]


def start(*arguments, cwd=".", **variables):
    return subprocess.Popen(
        [MILLRACE, *map(str, arguments)],
        cwd=cwd,
        env=os.environ | {key: str(value) for key, value in variables.items()},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def finish(process, status=0):
    try:
        output = process.communicate(timeout=180)[0]
    finally:
        process.kill()
    assert process.returncode == status, output
    return output


def answer(*words):
    output = finish(start(*words, "--json"))
    return json.JSONDecoder().raw_decode(output, output.index("{"))[0]


def read_column(name):
    with Path("out.csv").open(newline="", encoding="utf-8-sig") as file:
        return [row[name] for row in csv.DictReader(file)]


def train_command(*words):
    """A word with = is a setting."""
    parts = [["--set", word] if "=" in word else [word] for word in words]
    return ["train", "run.toml", *(part for each in parts for part in each)]


def train(*words, status=0, **variables):
    return finish(start(*train_command(*words), **variables), status)


def start_hosts(folders, *words):
    """One process per folder, started by hand on loopback."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    world = {"WORLD_SIZE": len(folders), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
    world["MILLRACE_SECRET"] = secrets.token_hex()
    processes = []
    for rank, folder in enumerate(map(Path, folders)):
        folder.mkdir(exist_ok=True)
        if not (folder / "run.toml").exists():
            (folder / "run.toml").write_text(TINY)
        processes.append(start(*train_command(*words), cwd=folder, RANK=rank, **world))
    return processes


def labels(output):
    assert max(map(len, output.splitlines())) <= 100, output
    assert not re.search(r"\b1 (worker|thread|stage|microbatche|processe|step)s|\b0 samples/s", output)
    words = [line.split()[0] for line in output.splitlines()]
    return [word for word in words if word not in ("epoch", "profiling", "note:")]


LABELS = ["model", "data", "plan", "predicted", "trained", "result", "report"]


def events(run, kind):
    path = Path(run, "metrics.jsonl")
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [event for event in map(json.loads, lines) if event["event"] == kind]


def wait_until(condition, *processes):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        for process in processes:
            assert process.poll() is None, process.communicate()[0]
        time.sleep(0.01)


def latest(run):
    folder = Path(run, "checkpoints")
    return folder / (folder / "latest").read_text().strip()


def weights(run):
    return digest(latest(run))


def saved_steps(run):
    return sorted(int(path.name[5:]) for path in Path(run, "checkpoints").glob("step-*"))


def contents(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}
