"""Gives the methods' tests the helpers of tests/python and tests/runs, and an empty working folder."""

import sys
from pathlib import Path

import pytest

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("python", "runs", "support"))
pytest.register_assert_rewrite("commanding", "frozen_model")

from fixtures import empty_cache, in_empty_folder, isolated  # noqa: E402, F401
