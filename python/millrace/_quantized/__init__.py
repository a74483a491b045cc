"""Frozen weights that are held as the codes of a quantized format.

- ``matrix`` describes codes, and calls the native operators that decode and multiply them.
- ``operators`` has the PyTorch operators that need no decoded copy of a whole weight.
- ``tensor`` is the tensor subclass, which has the weight's own shape and dtype.
- ``packing`` makes codes from other libraries' tensors, or from values, and keeps them in files.

The converter traces such a weight like any other, and notes its ``Encoding`` in the manifest. Workers,
placements and plans see only the codes: ``codes_of`` is the way from one to the other.
"""

from .matrix import Encoding
from .tensor import QuantizedTensor, codes_of, encoding_of, quantized_weight

__all__ = ["Encoding", "QuantizedTensor", "codes_of", "encoding_of", "quantized_weight"]
