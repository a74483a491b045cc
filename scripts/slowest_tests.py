#!/usr/bin/env python3
"""Prints the 30 slowest tests of a run and each folder's time, from the tests' XML reports.

usage: scripts/slowest_tests.py build/release/test-results

A fixture that several tests share counts for the first of them.
"""

import sys
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

COUNT = 30


def main() -> None:
    tests = []
    for report in Path(sys.argv[1]).glob("*.xml"):
        if report.name != "ctest.xml":  # its entries hold many tests each
            for case in ElementTree.parse(report).iter("testcase"):
                name = f"{case.get('classname', '').rpartition('.')[2]}.{case.get('name')}"
                tests.append((float(case.get("time", 0)), name[:100]))
    slowest = sorted(tests, reverse=True)[:COUNT]
    total_s, slowest_s = (sum(seconds for seconds, _ in each) for each in (tests, slowest))
    print(f"The slowest {len(slowest)} of {len(tests)} tests take {slowest_s:.0f} s of {total_s:.0f} s.")
    for seconds, name in slowest:
        print(f"{seconds:5.1f} {name}")
    folders = Counter[str]()
    for entry in ElementTree.parse(Path(sys.argv[1], "ctest.xml")).iter("testcase"):
        folder, rest = entry.attrib["name"].split(".", 1)
        folders[f"{folder}.{rest}" if folder == "python" else folder] += round(
            1000 * float(entry.get("time", 0))
        )
    print("\nSeconds by folder, with each program's start:")
    for folder, milliseconds in folders.most_common():
        print(f"{milliseconds / 1000:5.0f} {folder}")


if __name__ == "__main__":
    main()
