#!/usr/bin/env python3
"""Runs clang-tidy on the C++ files that changed since a commit that passed, or with --all on every file.

Run it in the repository root. Sources are read in the build's unity batches, because most of the time goes
to third-party headers. A batch can cause false findings, so a file with findings is checked again alone.
"""

import argparse
import hashlib
import os
import re
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

EXEMPT = Path("scripts/tidy_exempt.txt")
LINTED_COMMIT = Path("scripts/tidy_commit.txt")
SETTINGS = Path(".clang-tidy")
INCLUDE = re.compile(r'^ *# *include *(["<])([^">]+)', re.MULTILINE)
FINDING = re.compile(r"^(.+?):\d+:\d+: error: ", re.MULTILINE)
DECLARED_NAME = re.compile(r"^ *(?:using [\w:]+::|namespace )(\w+)(?:;| =)", re.MULTILINE)
TIMEOUT_S = 900


def git_paths(command: str, *arguments: str) -> set[Path]:
    result = subprocess.run(["git", command, "-z", *arguments], check=True, capture_output=True, text=True)
    return {Path(name) for name in result.stdout.split("\0") if Path(name).is_file()}


def listed(file: Path) -> list[str]:
    return [line for line in file.read_text().splitlines() if line and not line.startswith("#")]


def changed_since(commit: str) -> set[Path]:
    """Leaves out the files that have only moved, or that include other headers of the project."""
    command = ["git", "diff", "-z", "--numstat", "-M", "-l0", '-I^#include "', commit, "--"]
    report = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    entries = re.findall(r"([\d-]+\t[\d-]+)\t(?:\0[^\0]+\0)?([^\0]+)\0", report)  # a move has two names
    return {Path(name) for counts, name in entries if counts != "0\t0"}


def selected_files(everything: bool) -> set[Path]:
    files = git_paths("ls-files", "-co", "--exclude-standard", "*.cc", "*.h")
    files -= set(map(Path, listed(EXEMPT)))
    if everything:
        return files
    commit = listed(LINTED_COMMIT)[0]
    try:
        changed = changed_since(commit)
    except subprocess.CalledProcessError:
        print(f"   {commit} of {LINTED_COMMIT} is not in this clone; checking all files")
        return files
    changed |= git_paths("ls-files", "-o", "--exclude-standard")
    return files if SETTINGS in changed else files & changed


class Includes:
    """Follows #include lines, whatever conditions surround them."""

    def __init__(self, flags: list[str]) -> None:
        given = [Path(flag.removeprefix("-isystem")) for flag in flags if flag.startswith("-isystem")]
        system = Path("/usr/include")
        self._folders = [Path(), *given, *sorted(system.glob("c++/*"), reverse=True), system]
        self._direct: dict[str, list[str]] = {}
        self._digests: dict[str, bytes] = {}

    def _read(self, name: str) -> list[str]:
        if name not in self._direct:
            file = next((folder / name for folder in self._folders if (folder / name).is_file()), None)
            content = file.read_bytes() if file else b""
            self._digests[name] = hashlib.sha256(name.encode() + content).digest()
            self._direct[name] = [match[2] for match in INCLUDE.finditer(content.decode(errors="replace"))]
        return self._direct[name]

    def closure(self, file: Path) -> set[str]:
        found, waiting = {str(file)}, [str(file)]
        while waiting:
            new = set(self._read(waiting.pop())) - found
            found |= new
            waiting += new
        return found

    def digest(self, file: Path) -> bytes:
        return b"".join(self._digests[name] for name in sorted(self.closure(file)))


def plan_batches(files: set[Path], build_dir: Path, includes: Includes) -> list[list[Path]]:
    """Groups sources as the build does. A header joins the first batch that includes it."""
    left = set(files)
    batches = []
    commands = (build_dir / "compile_commands.json").read_text()
    for unity in sorted(set(re.findall(r'"file": "([^"]*/Unity/[^"]*)"', commands))):
        names = [Path(os.path.relpath(match[2])) for match in INCLUDE.finditer(Path(unity).read_text())]
        batches.append([file for file in names if file in left])
        left -= set(names)
    batches += [[file] for file in sorted(left) if file.suffix == ".cc"]
    headers = {str(file) for file in left if file.suffix == ".h"}
    for batch in batches:
        included = headers & {name for file in batch for name in includes.closure(file)}
        batch += map(Path, sorted(included))
        headers -= included
    return [batch for batch in batches if batch] + [[Path(name)] for name in sorted(headers)]


def findings(file: Path, flags: list[str], *options: str) -> str:
    """What clang-tidy reports for the file; empty if it passes."""
    language = "c++-header" if file.suffix == ".h" else "c++"
    command = [
        "clang-tidy",
        "--quiet",
        f"--config-file={SETTINGS}",
        *options,
        str(file),
        "--",
        "-x",
        language,
    ]
    result = subprocess.run(command + flags, capture_output=True, text=True, timeout=TIMEOUT_S)
    return "" if result.returncode == 0 else f"{file}: failed\n{result.stdout or result.stderr}"


def may_have_unused_name(file: Path) -> bool:
    """clang-tidy finds unused using-declarations and namespace aliases only in the file that it is given."""
    code = re.sub(r'"(?:\\.|[^"\\\n])*"|//.*', "", file.read_text())
    rest = DECLARED_NAME.sub("", code)
    return any(not re.search(rf"(?<![\w:.]){name}\b", rest) for name in DECLARED_NAME.findall(code))


def suspects(batch: list[Path], flags: list[str]) -> list[Path]:
    """The files of a batch that need a check of their own."""
    if len(batch) == 1:
        return batch
    with tempfile.NamedTemporaryFile("w", suffix=".cc") as unity:
        unity.writelines(f'#include "{file}"  // NOLINT\n' for file in batch)
        unity.flush()
        report = findings(Path(unity.name), flags, "--header-filter=.*")
    named = {Path(os.path.relpath(name)) for name in FINDING.findall(report)}
    if "clang-diagnostic-error" in report or (report and not named):
        return batch
    return [file for file in batch if file in named or (file.suffix == ".cc" and may_have_unused_name(file))]


def main(build_dir: Path, everything: bool) -> int:
    flags = (build_dir / "tidy_flags.txt").read_text().splitlines()
    includes = Includes(flags)
    version = subprocess.run(["clang-tidy", "--version"], check=True, capture_output=True).stdout
    common = version + SETTINGS.read_bytes() + Path(__file__).read_bytes() + "\n".join(flags).encode()
    cache = build_dir / "tidy-passes"
    cache.mkdir(exist_ok=True)
    files = selected_files(everything)
    passes = {file: cache / hashlib.sha256(common + includes.digest(file)).hexdigest() for file in files}
    pending = {file for file in files if not passes[file].exists()}

    def check(batch: list[Path]) -> int:
        reports = {file: findings(file, flags) for file in suspects(batch, flags)}
        for file in batch:
            if reports.get(file):
                print(reports[file], flush=True)
            else:
                passes[file].touch()
        return sum(map(bool, reports.values()))

    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        failed = sum(pool.map(check, plan_batches(pending, build_dir, includes)))
    print(f"   {len(files)} selected, {len(files) - len(pending)} passed before, {failed} with findings")
    if everything and not failed:
        print(f"   Record this commit in {LINTED_COMMIT}, so that ./check lints only later changes.")
    return 1 if failed else 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build_dir", type=Path)
    parser.add_argument("--all", action="store_true", help="check every file that is not exempt")
    given = parser.parse_args()
    sys.exit(main(given.build_dir, given.all))
