import sys
from pathlib import Path

import pytest
from fixtures import empty_cache, in_empty_folder, isolated  # noqa: F401

sys.path.append(str(Path(__file__).parents[1] / "support"))
pytest.register_assert_rewrite(
    "commanding", "converting", "frozen_model", "hosting", "parallelizing", "pretrained"
)
