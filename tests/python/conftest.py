import contextlib
import os
import sys
from pathlib import Path

import pytest
from fixtures import empty_cache, in_empty_folder, isolated, one_thread  # noqa: F401
from preloading import TORCH, TRANSFORMERS, preload

sys.path.append(str(Path(__file__).parents[1] / "support"))
pytest.register_assert_rewrite(
    "commanding", "converting", "frozen_model", "hosting", "parallelizing", "pretrained"
)
preload(TORCH, TRANSFORMERS)

ON_ONE_THREAD = ("test_convert", "test_hosts", "test_streaming", "test_trainer")


@pytest.fixture(autouse=True)
def script_threads(request):
    """Gives PyTorch one thread in these files, unless they run with --full.

    Tests share the cores, so each small operator would wait for a second thread to get its turn.
    """
    name = request.path.stem
    is_quick = not name.endswith("_slow") and os.environ.get("MILLRACE_FULL") != "1"
    with one_thread() if is_quick and name.startswith(ON_ONE_THREAD) else contextlib.nullcontext():
        yield
