import pytest
from fixtures import empty_cache, in_empty_folder, isolated  # noqa: F401

pytest.register_assert_rewrite("commanding", "converting", "frozen_model", "parallelizing")
