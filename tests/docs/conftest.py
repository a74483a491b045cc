"""Gives each page an empty working folder, and keeps its conversions out of the user's cache."""

import sys
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[1] / "python"))
pytest.register_assert_rewrite("pages")

from fixtures import empty_cache, in_empty_folder, isolated  # noqa: E402, F401
