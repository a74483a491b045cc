"""Runs a test on an example, and on the versions of it that earlier releases shipped."""

from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def each_version(name):
    """Parametrizes `example` with the paths of the versions. Identical files run once."""
    paths = [*sorted(ROOT.glob(f"tests/released/*/examples/python/{name}")), ROOT / "examples/python" / name]
    distinct = list({path.read_bytes(): path for path in paths}.values())
    return pytest.mark.parametrize("example", distinct, ids=lambda path: str(path.relative_to(ROOT)))
