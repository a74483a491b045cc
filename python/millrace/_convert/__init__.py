"""Converts a ``torch.nn.Module`` into the graphs of docs/model-folder.md; see docs/conversion.md.

A conversion traces the model (``capture``), turns means into sums, cuts the trace into layers, rewrites and
differentiates them (``passes``), and compares the result with PyTorch (``check``). ``driver`` does that
for a model with its loss (``steps``), and for one call of a parallelized module (``calls``). Nothing
below it imports either. pyproject.toml has the import layers.

- The cache's key hashes the trace, so a cached conversion still traces.
- While a model on the meta device is converted, its weight matrices are placeholders without memory. A
  dispatch mode supplies each operator's values (``weights``). With ``processes=N``, each process maps the
  files itself.
- A module on a GPU is converted on host copies of its tensors (``module.host``), which report each layer's
  device (``module.device_view``). ``check.for_devices`` falls back to the model's branches for the CPU, and
  ``capture.row_kernels`` keeps TRL's Triton kernels as an operator.
- One conversion runs at a time, and its hooks and patches apply only to its own thread (``module.threads``).
- ``passes.shares`` decides whether a batch divides, with the help of ``analysis``. A size that depends on
  data is read from a tensor's shape, and never crosses a layer's boundary.
- Each block is traced and checked alone. ``calls.chains`` joins the traces and names the tensors by position,
  so chains of equally many alike blocks share one program, whichever LayerDrop leaves out. Each block has its
  own seed, so chaining does not change its draws.
"""

from .folder import convert, write_folder
from .steps.conversion import Conversion, convert_evaluation, convert_prediction, convert_training, eager_step

__all__ = [
    "Conversion",
    "convert",
    "convert_evaluation",
    "convert_prediction",
    "convert_training",
    "eager_step",
    "write_folder",
]
