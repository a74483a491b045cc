#!/usr/bin/env python3
"""Runs clang-tidy on every C++ file whose fingerprint is not in scripts/tidy_passes.txt.

Usage: tidy.py BUILD_DIR, in the repository root. Files that pass are added to the list; commit it.
"""

import hashlib
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PASSES = Path("scripts/tidy_passes.txt")
TOKEN = re.compile(
    r"""
    (?P<include>^[ \t]*\#[ \t]*include[^\n]*)
    | (?P<comment>//[^\n]*)
    | (?P<string>R"(?P<delimiter>\w*)\([\s\S]*?\)(?P=delimiter)" | "(?:\\.|[^"\\\n])*")
    | \d[\w.']* | '(?:\\.|[^'\\\n])+' | \w+ | [-+*/%&|^<>=!:]+ | \S
    """,
    re.MULTILINE | re.VERBOSE,
)


def fingerprint(source: str) -> str:
    """Hashes a file's content, leaving out its includes, the text of its strings and its layout."""
    tokens: list[str] = []
    for match in TOKEN.finditer(source):
        if match["comment"]:
            tokens += match["comment"][2:].split()
        elif match["string"]:
            if tokens[-1:] != ['""']:  # adjacent literals are one string
                tokens.append('""')
        elif not match["include"]:
            tokens.append(match[0])
    return hashlib.sha256(" ".join(tokens).encode()).hexdigest()[:16]


def cpp_files() -> list[Path]:
    command = ["git", "ls-files", "-coz", "--exclude-standard", "*.cc", "*.h", ":!tests/released"]
    names = subprocess.run(command, check=True, capture_output=True, text=True).stdout.split("\0")
    return sorted({Path(name) for name in names if Path(name).is_file()})


def findings(file: Path, flags: list[str]) -> str:
    """What clang-tidy reports for the file; empty if it passes."""
    language = "c++-header" if file.suffix == ".h" else "c++"
    command = ["clang-tidy", "--quiet", str(file), "--", "-x", language, *flags]
    result = subprocess.run(command, capture_output=True, text=True)
    return "" if result.returncode == 0 else f"{file}: failed\n{result.stdout or result.stderr}"


def main(build_dir: Path) -> int:
    flags = (build_dir / "tidy_flags.txt").read_text().splitlines()
    passes = set(PASSES.read_text().split())
    prints = {file: fingerprint(file.read_text()) for file in cpp_files()}
    pending = [file for file, value in prints.items() if value not in passes]
    failed = 0
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        for file, report in zip(pending, pool.map(lambda file: findings(file, flags), pending), strict=True):
            if report:
                failed += 1
                print(report, flush=True)
            else:
                passes.add(prints[file])
                PASSES.write_text("".join(f"{value}\n" for value in sorted(passes)))
    print(f"   {len(pending)} of {len(prints)} files checked, {failed} with findings")
    if len(pending) > failed:
        print(f"   {PASSES} has new entries: commit it")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
