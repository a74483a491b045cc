"""Keeps a checkpoint that a lost worker has interrupted from breaking the resume.

Libraries create a checkpoint's folder before they read the weights, and resume from the newest folder.
"""

import contextlib
import inspect
import itertools
from collections.abc import Iterator
from pathlib import Path
from types import FrameType

# By package: the function that writes a checkpoint into its local `output_dir`.
_SAVES = {"transformers": "_save_checkpoint", "accelerate": "save_state"}
_LAST_FILE = "trainer_state.json"  # of Transformers

_clauses: dict[Path, str] = {}  # of the folders that were renamed


def _frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def set_aside_interrupted_save() -> str:
    """Renames the folder that this thread is saving to. Returns a clause for the error, or an empty text."""
    for frame in _frames():
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if _SAVES.get(package) == frame.f_code.co_name and (folder := frame.f_locals.get("output_dir")):
            return _set_aside(Path(folder), may_rename=package == "transformers")
    return ""


def _set_aside(folder: Path, may_rename: bool) -> str:
    """Accelerate would resume from a folder of any name, and one that was whole before may still be."""
    if not folder.is_dir():  # safetensors catches the first error, and reads again
        return _clauses.get(folder, "")
    if may_rename and not (folder / _LAST_FILE).exists():
        names = (folder.with_name(f"incomplete{number or ''}-{folder.name}") for number in itertools.count())
        with contextlib.suppress(OSError):
            renamed = folder.rename(next(name for name in names if not name.exists()))
            _clauses[folder] = f"the interrupted checkpoint is now {renamed}, which you can delete; "
            return _clauses[folder]
    return f"delete {folder}, whose save was interrupted, and "
