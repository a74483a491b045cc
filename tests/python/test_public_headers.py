"""The list of public C++ headers, against the installed package."""

import re
from pathlib import Path

import millrace

ROOT = Path(__file__).parents[2]
LISTED = set(re.findall(r"^[^#\n].*", (ROOT / "cmake/public_headers.txt").read_text(), re.M))


def test_exactly_the_listed_headers_are_installed():
    include = Path(millrace.cmake_prefix_path) / "include"
    assert {str(path.relative_to(include)) for path in include.rglob("*") if path.is_file()} == LISTED


def test_listed_headers_include_only_listed_headers():
    includes = [
        (header, included)
        for header in sorted(LISTED)
        for included in re.findall(r'#\s*include\s*["<](millrace/[^">]+)', (ROOT / header).read_text())
    ]
    assert includes
    assert [(header, included) for header, included in includes if included not in LISTED] == []
