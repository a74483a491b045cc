"""Finds the files from which a run takes its initial weights, so that no export replaces them."""

import json
import os
from pathlib import Path

import torch

from ..._convert.weights.formats import ADAPTER_FILE
from ..._convert.weights.weight_names import is_pretrained
from ..._convert.weights.weights import Weights
from ..._errors import Error


class Sources:
    """``paths`` are safetensors files, indexes of shards, and folders of either."""

    def __init__(self, model: torch.nn.Module, weights: Weights) -> None:
        named = [getattr(each, "name_or_path", None) for each in model.modules() if is_pretrained(each)]
        named.append(weights.path)
        given = (each for each in named if each and isinstance(each, str | os.PathLike))
        self.paths = sorted({str(Path(each).absolute()) for each in given if Path(each).exists()})
        # from_pretrained also loads an adapter that is in the folder.
        files = (Path(each, ADAPTER_FILE) if Path(each).is_dir() else Path(each) for each in self.paths)
        self._files = [each for each in files if each.exists()]

    def check_adapter_output(self, folder: Path) -> None:
        """Raises if saving adapters into ``folder`` would replace a file that the run has read."""
        output = folder / ADAPTER_FILE
        if output.exists() and any(each.exists() and output.samefile(each) for each in self._files):
            raise Error(
                "the export would overwrite the adapter from which this run started; choose another folder",
                code="invalid-argument",
                file=str(output),
            )

    def write(self, run_dir: Path) -> None:
        """Records the paths for ``millrace export``."""
        if self.paths:
            file, draft = run_dir / "sources.json", run_dir / ".sources.json"
            try:
                draft.write_text(json.dumps({"weights": self.paths}) + "\n")
                draft.replace(file)
            except OSError as error:
                raise Error(f"cannot write {file}: {error.strerror}", code="bad-file") from error
