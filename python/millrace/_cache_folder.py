"""The folder of conversions and temporary files."""

import os
from pathlib import Path


def cache_folder() -> Path:
    """Raises RuntimeError if that needs a home folder and there is none."""
    shared = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return Path(os.environ.get("MILLRACE_CACHE") or shared / "millrace")
