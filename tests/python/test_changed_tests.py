"""scripts/changed_tests.py, which selects the tests of `./check --changed`."""

import re
import runpy
from pathlib import Path

import pytest

SCRIPT = runpy.run_path(str(Path(__file__).resolve().parents[2] / "scripts/changed_tests.py"))
NAMES = ["base.TextTest.Joins", "sim.Memory.Peaks", "planner.Auto.Ranks", "train.split_test", "python.hosts"]
NAMES += ["docs.test_pages", "methods.dflop.test_dflop", "methods.Dflop.Balances"]


def selected(*paths):
    pattern, targets = SCRIPT["selection"](paths)
    return {name.partition(".")[0] for name in NAMES if pattern and re.search(pattern, name)}, targets


def test_a_python_change_builds_and_runs_no_cpp_test():
    pattern, targets = SCRIPT["selection"](["python/millrace/_script/config.py"])
    assert [name for name in NAMES if re.search(pattern, name)] == NAMES[4:7]
    assert targets == ["millrace_test_helpers"]


def test_a_cpp_change_selects_the_folders_that_depend_on_it():
    folders, targets = selected("millrace/planning/planner/plan_run.cc")
    assert folders == {"planner", "train", "python", "docs", "methods"}
    assert "millrace_planner_test" in targets and "millrace_sim_test" not in targets
    assert "train" in selected("millrace/data/synthetic.cc")[0]
    assert {"base", "sim"} <= selected("millrace/base/text.h")[0]


def test_a_test_selects_its_folder_and_a_helper_its_users():
    assert selected("tests/planning/sim/memory_test.cc")[0] == {"sim"}
    assert {"planner", "methods"} <= selected("tests/planning/planner/planner_testing.h")[0]
    assert selected("docs/hosts.md")[0] == {"docs"}
    assert selected()[0] == set()


@pytest.mark.parametrize(
    "path", ["CMakeLists.txt", "tests/support/test_device.h", "tests/conftest.py", "new/file"]
)
def test_what_no_rule_knows_selects_everything(path):
    assert SCRIPT["selection"]([path]) == (".", ["all"])
