"""Which edits keep a file's clang-tidy pass."""

import runpy
from pathlib import Path

import pytest

fingerprint = runpy.run_path(str(Path(__file__).parents[2] / "scripts/tidy.py"))["fingerprint"]
SOURCE = """#include "a.h"
// Says "hello.
void f(char c) { if (c == '"') { g("one" " two", 1'000); } }
"""


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('#include "a.h"', '#include <map>\n#include "b/a.h"'),
        ('"one" " two"', '"x // \\" y"'),
        (") {", ")\n{"),
    ],
)
def test_includes_messages_and_layout_keep_a_pass(old, new):
    assert fingerprint(SOURCE.replace(old, new)) == fingerprint(SOURCE)


@pytest.mark.parametrize(
    ("old", "new"),
    [("void f", "void F"), ("==", "!="), ("1'000", "1'001"), (" g(", " h("), ("Says", "NOLINT")],
)
def test_code_does_not(old, new):
    assert fingerprint(SOURCE.replace(old, new)) != fingerprint(SOURCE)
