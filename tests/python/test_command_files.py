"""What commands do with the names of files: inputs survive, and printed commands work when pasted."""

import re

import pytest
from commanding import AWKWARD_NAMES, PLAN, assert_input_survives, millrace, write_inputs

SEARCH = "schedule --name auto --profile p.json --cluster c.toml --ranks 2 --microbatches 2"
SIMULATE = "simulate plan.json --profile p.json --cluster c.toml"


@pytest.fixture(autouse=True)
def inputs(in_empty_folder):
    write_inputs()


@pytest.mark.parametrize(
    ("command", "name"),
    [
        (f"{PLAN} -o", "p.json"),
        (f"{SIMULATE} --trace", "plan.json"),
        (f"{SIMULATE} --draw svg -o", "p.json"),
        ("schedule plan.json -o", "plan.json"),
        ("profile --from t.csv -o", "t.csv"),
    ],
)
def test_no_name_of_an_input_is_overwritten(command, name):
    assert_input_survives(command, name)


@pytest.mark.parametrize(
    "command", ["profile run.toml -o t.csv", "train run.toml --profile run/profile.json --run-dir run"]
)
def test_commands_on_libtorch_keep_their_inputs(command):
    assert "would overwrite" in millrace(command, status=2).stderr


def test_two_outputs_need_two_names():
    assert "each other" in millrace(f"{SIMULATE} --draw svg -o x --trace ./x", status=2).stderr


def test_only_a_misleading_name_gets_a_warning():
    assert "a.CSV is written as JSON" in millrace(f"{PLAN} -o a.CSV").stderr
    assert "as plain text" in millrace("schedule plan.json -o a.svg").stderr
    assert "as SVG" in millrace("schedule plan.json --draw svg -o a.png").stderr
    for name in ("a.JSON", "a", "a.v2"):
        assert millrace(PLAN, "-o", name).stderr == ""


@pytest.mark.parametrize("name", AWKWARD_NAMES)
def test_printed_commands_work_when_pasted(name, has_methods):
    outputs = {PLAN: name} | ({SEARCH: name + ".SCHED"} if has_methods else {})
    for command, output in outputs.items():
        hint = re.search("next: millrace (.*)", millrace(command, f"--output={output}").stdout)[1]
        assert "samples/s" in millrace(hint).stdout
