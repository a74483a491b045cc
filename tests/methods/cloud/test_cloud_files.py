"""What `millrace cost` and `job` do with the names of files."""

import json
import re
import subprocess
from pathlib import Path

import pytest
from commanding import AWKWARD_NAMES, assert_input_survives, millrace, write_inputs

COST = "cost p.json --cluster c.toml --steps 9 --batch 8"
JOB = "job slurm run.toml --run-dir out"


@pytest.fixture(autouse=True)
def inputs(in_empty_folder):
    write_inputs()


@pytest.mark.parametrize(
    ("command", "name"),
    [
        (f"{COST} -o", "c.toml"),
        (f"{JOB} -o", "run.toml"),
        (f"{JOB} -o", "t.csv"),
        (f"{JOB} --set data.path=. -o", "t.csv"),
    ],
)
def test_no_name_of_an_input_is_overwritten(command, name):
    assert_input_survives(command, name)


def test_an_earlier_output_is_replaced():
    for _ in range(2):
        assert millrace(f"{JOB} --set data.path=. -o job.sh").stderr == ""


@pytest.mark.parametrize("name", AWKWARD_NAMES)
def test_printed_commands_work_when_pasted(name):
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
    has_graph_networks = "gcnii" in millrace("list models").stdout
    assert ("graph network" in millrace(COST).stdout) == has_graph_networks
