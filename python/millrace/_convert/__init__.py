"""Converts a ``torch.nn.Module`` into the graphs of docs/model-folder.md; see docs/conversion.md."""

from .conversion import Conversion, convert_evaluation, convert_prediction, convert_training, eager_step
from .folder import convert, write_folder

__all__ = [
    "Conversion",
    "convert",
    "convert_evaluation",
    "convert_prediction",
    "convert_training",
    "eager_step",
    "write_folder",
]
