"""Gives long tests more time than the timeout of pyproject.toml, which applies to each test."""

import os

import pytest

LONG_TIMEOUT_S = 3000


def pytest_collection_modifyitems(items):
    for item in items:
        if item.path.stem.endswith("_slow") or os.environ.get("MILLRACE_FULL") == "1":
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S))
