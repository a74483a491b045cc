"""Converts a ``torch.nn.Module`` into the graphs of docs/model-folder.md; see docs/conversion.md.

- Conversion traces the model, turns means into sums, cuts it into layers, differentiates them and checks the
  result. The cache's key hashes the trace, so a cached conversion still traces.
- While a model on the meta device is converted, its weight matrices are placeholders without memory. A
  dispatch mode supplies each operator's values for that call (_convert/weights/weights.py). With
  `processes=N`, the other processes map the files themselves.
- A module on a GPU is converted on host copies of its tensors (_convert/module/host).
- One conversion runs at a time, and its hooks and patches apply only to its own thread
  (_convert/module/threads).
- _convert/passes/shares decides whether a batch divides. `order` follows samples through merged dimensions,
  and `routing` through sorting and masks. A size that depends on data is read from a tensor's shape, and
  never crosses a layer's boundary.
- Finished layers are rewritten in this order: attention is fused (_convert/passes/fusion), live rows are
  packed (_convert/passes/rows), and the other patterns are fused. Traces and cuts depend on none of this, and
  autograd derives the backward graphs from the result.
- Each block is traced and checked alone. _convert/calls/chains joins the traces and names the tensors by
  position, so chains of equally many alike blocks share one program, whichever LayerDrop leaves out. Each
  block has its own seed, so chaining does not change its draws.
"""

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
