"""Finds the files from which a run takes its initial weights, so that no export replaces them."""

import json
import os
from pathlib import Path

import torch

from ..._convert.weights.formats import adapter_files
from ..._convert.weights.weight_names import adapter_names, is_pretrained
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
        self._adapters = adapter_names(model)
        self._files = [Path(each) for each in self.paths if not Path(each).is_dir()]
        self._files += [file for each in self.paths for file in adapter_files(each, self._adapters).values()]

    def check_adapter_output(self, folder: Path) -> None:
        """Raises if saving adapters into ``folder`` would replace a file that the run has read."""
        for output in adapter_files(folder, self._adapters).values():
            if any(each.exists() and output.samefile(each) for each in self._files):
                raise Error(
                    "the export would overwrite the adapter from which this run started; "
                    "choose another folder",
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
