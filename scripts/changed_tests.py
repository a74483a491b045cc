#!/usr/bin/env python3
"""Selects the tests that a change can affect, for `./check --changed`.

usage: scripts/changed_tests.py [COMMIT]

Compares the working tree with COMMIT, by default HEAD. Prints a pattern for `ctest -R`, and then the targets
to build. The pattern is empty if no test is affected. A file that no rule knows selects everything.
"""

import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).resolve().parents[1]
EVERYTHING = "*"
# The test folders that run the programs or the Python package, and so depend on all C++ sources.
WHOLE_PRODUCT = {"cli", "docs", "fuzz", "methods", "processes", "python", "released", "report", "runs"}
# These have Python tests. With a star, a folder's C++ tests are left out.
WITH_PACKAGE = {"docs", "python", "methods*", "released*", "report*", "runs"}
SHARED_TESTS = {"support", "simulated_cuda", "programs"}
TABLE = re.findall(r"^millrace_folder\(([\w/]+)(.*)\)$", (ROOT / "CMakeLists.txt").read_text(), re.MULTILINE)
PATHS = {path.rpartition("/")[2]: path for path, _ in TABLE}  # by the folder's name


def folder_of(file: str) -> str:
    """Returns the name of the include table's folder that holds a file of millrace/ or tests/."""
    _, group, inner, *_ = PurePosixPath(file).parts
    return inner if PATHS.get(inner) == f"{group}/{inner}" else group


def dependents(folder: str) -> set[str]:
    """Returns a folder of millrace/ and those that may use it, by the include table."""
    uses = {
        path.rpartition("/")[2]: {"base", "core", *rest.partition("LAYERS")[0].split()}
        for path, rest in TABLE
    }
    uses["data"].add("readers")  # through its registry
    found = {folder}
    while new := {name for name, own in uses.items() if own & found} - found:
        found |= new
    return found


def users_of_test_helper(path: str) -> set[str]:
    """Returns the test folders that include this header, or the header of this source."""
    header = str(PurePosixPath(path).with_suffix(".h"))
    files = git("grep", "-l", "--untracked", "-F", header, "--", "tests", allows_failure=True)
    return {folder_of(file) for file in files if file.count("/") > 1}


def folders_for(path: str) -> set[str]:
    """Returns the folders of tests/ that a change of this file affects."""
    top, *rest = PurePosixPath(path).parts
    if top == "docs" or path == "mkdocs.yml" or (not rest and top.endswith(".md")):
        return {"docs", "python"} if path == "docs/methods.md" else {"docs", "cli"}
    if top == "python":
        return WITH_PACKAGE
    if top == "millrace" and len(rest) > 1 and rest[0] != "methods":
        return dependents(folder_of(path)) | WHOLE_PRODUCT
    if top == "bench" and path.endswith((".py", ".json", ".sh")):
        return {"docs", "python"}
    if top == "tests" and len(rest) > 1 and rest[0] not in SHARED_TESTS:
        return {folder_of(path)} | (users_of_test_helper(path) if path.endswith((".h", ".cc")) else set())
    return {EVERYTHING}


def selection(paths: Iterable[str]) -> tuple[str, list[str]]:
    """Returns the pattern of the tests' names, and the targets."""
    folders = set[str]().union(*map(folders_for, paths))
    if EVERYTHING in folders:
        return ".", ["all"]
    whole = sorted(name for name in folders if not name.endswith("*"))
    patterns = [rf"{name}\." for name in whole]
    patterns += [rf"{name[:-1]}\.(.*\.)?test_" for name in sorted(folders) if name.endswith("*")]
    programs = [name for name in whole if any((ROOT / "tests" / PATHS.get(name, name)).rglob("*_test.cc"))]
    programs += ["methods_torch"] if "methods" in programs else []
    targets = ["millrace_test_helpers", *(f"millrace_{name}_test" for name in programs)]
    return f"^({'|'.join(patterns)})" if patterns else "", targets


def git(*arguments: str, allows_failure: bool = False) -> list[str]:
    command = ["git", "-c", "core.quotepath=off", *arguments]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=not allows_failure)
    return done.stdout.splitlines()


def main() -> None:
    commit = sys.argv[1] if len(sys.argv) > 1 else "HEAD"
    try:
        changed = git("diff", "--name-only", "--no-renames", "--end-of-options", commit, "--")
    except subprocess.CalledProcessError:
        sys.exit(f"cannot compare with {commit!r}; give a commit, such as origin/main")
    pattern, targets = selection([*changed, *git("ls-files", "--others", "--exclude-standard")])
    print(pattern, *targets, sep="\n")


if __name__ == "__main__":
    main()
