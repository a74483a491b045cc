"""What commands do with the names of files: inputs survive, and printed commands work when pasted."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
PLAN = "plan p.json --cluster c.toml --workers 2"
COST = "cost p.json --cluster c.toml --steps 9 --batch 8"
SEARCH = "schedule --name auto --profile p.json --cluster c.toml --ranks 2 --microbatches 2"
SIMULATE = "simulate plan.json --profile p.json --cluster c.toml"
JOB = "job slurm run.toml --run-dir out"


def millrace(line, *words, status=0):
    """Runs `line` as a shell reads it, followed by `words` as they are."""
    command = ["sh", "-c", f'"$0" {line} "$@"', os.environ["MILLRACE"], *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == status, done.stderr
    return done


@pytest.fixture(autouse=True)
def inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copy(EXAMPLES / "profile.json", "p.json")
    Path("c.toml").write_text("[[level]]\nsize=2\nbandwidth_bytes_per_s=1e9\n[price]\nmachine_per_hour=1\n")
    Path("run.toml").write_text('[model]\nname="mlp"\n[data]\nname="csv"\npath="t.csv"\n')
    Path("t.csv").write_text("1,2,a\n")
    Path("run").mkdir()
    shutil.copy("p.json", "run/profile.json")
    millrace(PLAN, "-o", "plan.json")


@pytest.mark.parametrize(
    ("command", "name"),
    [
        (f"{PLAN} -o", "p.json"),
        (f"{COST} -o", "c.toml"),
        (f"{SIMULATE} --trace", "plan.json"),
        (f"{SIMULATE} --draw svg -o", "p.json"),
        ("schedule plan.json -o", "plan.json"),
        (f"{JOB} -o", "run.toml"),
        (f"{JOB} -o", "t.csv"),
        (f"{JOB} --set data.path=. -o", "t.csv"),
        (f"{JOB} --set data.name=graph --set data.path=edges.csv -o", "t.csv"),
        ("profile --from t.csv -o", "t.csv"),
        ("replay run --trace", "run/profile.json"),
    ],
)
def test_no_name_of_an_input_is_overwritten(command, name):
    before = Path(name).read_bytes()
    Path("soft").symlink_to(name)
    Path("hard").hardlink_to(name)
    Path("here").symlink_to(".")
    for output in (name, "soft", "hard", f"here/run/../{name}"):
        assert "would overwrite" in millrace(command, output, status=2).stderr
    assert Path(name).read_bytes() == before


@pytest.mark.parametrize(
    "command", ["profile run.toml -o t.csv", "train run.toml --profile run/profile.json --run-dir run"]
)
def test_commands_on_libtorch_keep_their_inputs(command):
    assert "would overwrite" in millrace(command, status=2).stderr


def test_two_outputs_need_two_names():
    assert "each other" in millrace(f"{SIMULATE} --draw svg -o x --trace ./x", status=2).stderr


def test_an_earlier_output_is_replaced():
    for _ in range(2):
        assert millrace(f"{JOB} --set data.path=. -o job.sh").stderr == ""


def test_only_a_misleading_name_gets_a_warning():
    assert "a.CSV is written as JSON" in millrace(f"{PLAN} -o a.CSV").stderr
    assert "as plain text" in millrace("schedule plan.json -o a.svg").stderr
    assert "as SVG" in millrace("schedule plan.json --draw svg -o a.png").stderr
    for name in ("a.JSON", "a", "a.v2"):
        assert millrace(PLAN, "-o", name).stderr == ""


@pytest.mark.parametrize("name", ["my file", "it's $HOME;*", "-x", "one", "X.JSON"])
def test_printed_commands_work_when_pasted(name):
    for command, output in ((PLAN, name), (SEARCH, name + ".SCHED")):
        hint = re.search("next: millrace (.*)", millrace(command, f"--output={output}").stdout)[1]
        assert "samples/s" in millrace(hint).stdout
    flags = re.search("train it with: (.*)", millrace(COST, f"--output={name}").stdout)[1]
    assert re.search(r'parallel.plan="(\./|X.JSON)', millrace(f"{JOB} {flags}").stdout)
    word = re.search("next: sbatch (.*)", millrace(JOB, f"--output={name}").stdout)[1]
    assert subprocess.check_output(["sh", "-c", f"cat {word}"], timeout=60).startswith(b"#!/bin/sh")


def test_what_is_given_in_place_of_a_profile():
    assert millrace(COST.replace("p.json", "run")).stdout == millrace(COST).stdout
    assert "`millrace profile run.toml`" in millrace(COST.replace("p.json", "run.toml"), status=2).stderr
    profile = json.loads(Path("p.json").read_text())
    profile["layers"][0]["kind"] = "gcn_conv"
    Path("p.json").write_text(json.dumps(profile))
    assert "graph network" in millrace(COST).stdout
