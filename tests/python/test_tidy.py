"""scripts/tidy.py, with the real clang-tidy on a small repository."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
BAD_NAME = "void BadName();\n"


def git(*arguments):
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", *arguments]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def append(name, text):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    with Path(name).open("a") as file:
        file.write(text)


def record():
    git("add", "-A")
    git("commit", "-m", "sources")
    Path("scripts/tidy_commit.txt").write_text(git("rev-parse", "HEAD"))


def tidy(*options):
    command = [sys.executable, ROOT / "scripts/tidy.py", "build", *options]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert result.stderr == ""
    assert result.returncode == (": failed" in result.stdout)
    return result.stdout


@pytest.fixture(autouse=True)
def repository(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    shutil.copy(ROOT / ".clang-tidy", ".")
    append(".gitignore", "build\n")
    append("a.h", "#pragma once\n#include <library.h>\n")
    # Only in a batch does the parameter of b.cc shadow the variable of a.cc.
    append("a.cc", '#include "a.h"\nstatic int count;\n')
    append("b.cc", "int twice(int count) { return 2 * count; }\n")
    append("old.cc", BAD_NAME)
    append("scripts/tidy_exempt.txt", "old.cc\n")
    append("build/include/library.h", "namespace library { void call(); }\n")
    append("build/tidy_flags.txt", "-std=c++23\n-Wshadow\n-I.\n-isystembuild/include\n")
    append(
        "build/Unity/0.cxx", "".join(f'#include "{tmp_path / name}"\n' for name in ("a.cc", "b.cc", "old.cc"))
    )
    append("build/compile_commands.json", json.dumps([{"file": "build/Unity/0.cxx"}]))
    git("init")
    record()


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.cc", BAD_NAME),
        ("a.h", BAD_NAME),
        ("new.cc", BAD_NAME),
        ("new.h", BAD_NAME),
        ("a.h", "int defined_here() { return 1; }\n"),
        ("a.cc", "using library::call;\n"),
        ("a.cc", "namespace alias = library;\n"),
        ("a.cc", "no C++\n"),
    ],
)
def test_a_finding_is_reported_in_a_batch_and_alone(name, text):
    append(name, text)
    assert f"{name}: failed" in tidy("--all")
    assert f"{name}: failed" in tidy()


def test_unchanged_files_are_left_out_only_if_the_recorded_commit_is_known():
    append("b.cc", BAD_NAME)
    record()
    assert " 0 selected" in tidy()
    Path("scripts/tidy_commit.txt").write_text("1" * 40)
    assert "b.cc: failed" in tidy()


def test_a_moved_file_is_left_out_until_more_than_its_includes_change():
    append("c.cc", '#include "a.h"\n' + 5 * BAD_NAME)
    record()
    git("mv", "c.cc", "d.cc")
    Path("d.cc").write_text('#include "./a.h"\n' + 5 * BAD_NAME)
    assert " 0 selected" in tidy()
    append("d.cc", BAD_NAME)
    assert "d.cc: failed" in tidy()


@pytest.mark.parametrize(
    ("name", "text", "kept"),
    [
        ("old.cc", "\n", 3),
        ("b.cc", "\n", 2),
        ("a.h", "\n", 1),
        ("build/include/library.h", "\n", 1),
        (".clang-tidy", "\n", 0),
        ("build/tidy_flags.txt", "-DX\n", 0),
    ],
)
def test_a_pass_holds_until_an_input_changes(name, text, kept):
    status = git("status", "--short")
    assert "3 selected, 0 passed before, 0 with findings" in tidy("--all")
    assert git("status", "--short") == status
    append(name, text)
    assert f"{kept} passed before" in tidy("--all")
