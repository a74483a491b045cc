"""The progress line of ./quickstart, on a made-up build and clock."""

import json
import runpy
import subprocess
from pathlib import Path

import pytest

SCRIPTS = Path(__file__).resolve().parents[2] / "scripts"
Progress = runpy.run_path(str(SCRIPTS / "build_progress.py"))["Progress"]
OBJECTS = [f"CMakeFiles/millrace_folder_base.dir/Unity/unity_{index}.o" for index in range(40)]


@pytest.fixture
def build(tmp_path):
    (tmp_path / "a.cc").write_text(" " * 200_000)
    (tmp_path / "unity.cxx").write_text(f'#include "{tmp_path}/a.cc"\n')
    names = [*OBJECTS, "CMakeFiles/millrace_base_test.dir/a.o"]
    entries = [{"command": f"c++ -o {name} -c unity.cxx", "file": f"{tmp_path}/unity.cxx"} for name in names]
    (tmp_path / "compile_commands.json").write_text(json.dumps(entries))
    return tmp_path


@pytest.mark.parametrize(("step_s", "minutes", "rest"), [(6, 1, 6), (12, 2, 11), (30, 5, 26)])
def test_the_estimate_follows_the_speed_of_the_machine(build, step_s, minutes, rest):
    progress = Progress(build, jobs=2)
    progress.read("[0/2] Re-checking globbed directories...", 0)
    assert progress.describe(0) == "preparing"
    for step, name in enumerate(OBJECTS[:30], 1):
        progress.read(f"  [{step}/40] Building CXX object {name}", step * step_s)
        assert ("left" in progress.describe(step * step_s)) == (step > 2)
    assert (
        progress.describe(30 * step_s)
        == f"75%, step 30 of 40, about {minutes} min left, then about {rest} min for the rest"
    )


def test_a_rebuild_gets_no_estimate(build):
    (build / OBJECTS[0]).parent.mkdir(parents=True)
    for name in OBJECTS:
        (build / name).touch()
    progress = Progress(build, jobs=2)
    progress.read(f"[1/5] Building CXX object {OBJECTS[0]}", 1)
    assert progress.describe(2) == "step 1 of 5"


def test_a_failed_build_shows_its_log_and_fails(tmp_path):
    (tmp_path / "scripts").symlink_to(SCRIPTS)
    script = "source scripts/packages.sh; logged_build sh -c 'echo broken >&2; exit 3'"
    done = subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (1, b"broken\nThe whole log: build/install.log\n")


def test_an_installer_is_silent_unless_it_fails(tmp_path):
    script = 'source "$0"; logged_install echo fine; logged_install sh -c "echo broken; exit 3"'
    command = ["bash", "-c", script, SCRIPTS / "packages.sh"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == "fine\nbroken\nThe whole log: build/packages.log\n"
