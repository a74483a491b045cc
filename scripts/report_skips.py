#!/usr/bin/env python3
"""Lists the skipped tests in the XML reports of GoogleTest, pytest and ctest, by reason.

ctest alone shows an entry that runs a whole file as passed, even if all of its tests skipped.
"""

import argparse
import os
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

# These name data and programs that are not in the repository.
DATA_VARIABLES = ("MILLRACE_GRAPHS", "MILLRACE_LLAMA_CPP", "MILLRACE_PROFILES")


def skipped_tests(report: Path) -> Iterator[tuple[str, str]]:
    """The name and the reason of each skipped test in one report."""
    for case in ElementTree.fromstring(report.read_text("utf-8", errors="replace")).iter("testcase"):
        name = case.get("name", "")
        full_name = f"{case.get('classname', '')}.{name}".lstrip(".")
        skip = case.find("skipped")
        if skip is None:
            if case.get("result") == "suppressed" or case.get("status") == "disabled":
                yield full_name, "disabled"
            continue
        message = skip.get("message", "")
        if message.startswith("SKIP_RETURN_CODE"):  # a shell script, in ctest's report
            yield name, "; ".join(re.findall(r"^skipped: (.*)", case.findtext("system-out", ""), re.M))
        elif message == "collection skipped":  # a whole Python file
            yield full_name, (skip.text or "").partition("Skipped: ")[2][:-2]
        elif message != "SKIP_REGULAR_EXPRESSION_MATCHED":  # GoogleTest's own report has that test
            yield full_name, re.sub(r"\A.*:\d+\n", "", message).strip()


def lacks_external_data(reason: str) -> bool:
    return any(name in reason and not os.environ.get(name) for name in DATA_VARIABLES)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="such as build/release/test-results")
    parser.add_argument("--strict", action="store_true", help="allow skips only for missing external data")
    arguments = parser.parse_args()
    reports = list(arguments.folder.rglob("*.xml"))
    if not reports:
        sys.exit(f"There are no test reports in {arguments.folder}.")

    skips: dict[str, set[str]] = defaultdict(set)
    for report in reports:
        try:
            for name, reason in skipped_tests(report):
                skips[reason or "no reason given"].add(name)
        except ElementTree.ParseError as error:
            sys.exit(f"{report}: {error}")
    print(f"   Skipped tests: {sum(map(len, skips.values()))}")
    for reason, names in sorted(skips.items()):
        print(f"   {reason}:", *sorted(names), sep="\n      ", flush=True)

    forbidden = sorted(reason for reason in skips if not lacks_external_data(reason))
    if arguments.strict and forbidden:
        allowed = " or ".join(DATA_VARIABLES)
        sys.exit(f"A test may skip only because {allowed} is unset. Found: {'; '.join(forbidden)}")


if __name__ == "__main__":
    main()
