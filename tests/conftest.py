"""Gives all tests fixed costs, and long ones more time than the timeout of pyproject.toml."""

import os
import subprocess

import pytest

LONG_TIMEOUT_S = 3000

os.environ.setdefault("MILLRACE_TEST_FIXED_COSTS", "1")


@pytest.fixture
def measured_costs(monkeypatch):
    """For tests of profiling, prediction and the benchmarks: plans are made from measured times."""
    monkeypatch.delenv("MILLRACE_TEST_FIXED_COSTS")


@pytest.fixture(scope="session")
def has_methods():
    """False in a build with MILLRACE_METHODS=OFF."""
    return "flexflow" in subprocess.check_output([os.environ["MILLRACE"], "list", "planners"], text=True)


@pytest.fixture
def needs_methods(has_methods):
    if not has_methods:
        pytest.skip("built without the methods")


def pytest_collection_modifyitems(items):
    for item in items:
        if item.path.stem.endswith("_slow") or os.environ.get("MILLRACE_FULL") == "1":
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S))
