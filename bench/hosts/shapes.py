"""The Llamas that are measured. Their weights are random."""

from dataclasses import dataclass

FLOAT_BYTES = 4


@dataclass(frozen=True)
class Shape:
    """A model, and its batch of ``samples`` sequences of ``length`` tokens."""

    blocks: int
    width: int
    inner_width: int
    heads: int
    key_heads: int
    vocabulary: int
    samples: int
    length: int
    is_tied: bool = True

    @property
    def parameters(self) -> int:
        key_width = self.width // self.heads * self.key_heads
        block = self.width * (2 * self.width + 2 * key_width + 3 * self.inner_width + 2)
        return self.blocks * block + ((2 - self.is_tied) * self.vocabulary + 1) * self.width

    @property
    def activation_bytes(self) -> int:
        """What a batch passes from one block to the next."""
        return FLOAT_BYTES * self.samples * self.length * self.width


SMOLLM2_135M = Shape(30, 576, 1536, 9, 3, 49152, samples=16, length=128)
HALF_BILLION = Shape(24, 1280, 3904, 20, 5, 32000, samples=4, length=32)
LLAMA_1B = Shape(16, 2048, 8192, 32, 8, 128256, samples=4, length=256)
LLAMA_3B = Shape(28, 3072, 8192, 24, 8, 128256, samples=1, length=256)
LLAMA_8B = Shape(32, 4096, 14336, 32, 8, 128256, samples=1, length=256, is_tied=False)
LLAMA_14M = Shape(16, 256, 704, 4, 2, 8192, samples=16, length=64)
THIN = Shape(30, 16, 44, 4, 2, 64, samples=8, length=8)
TINY = Shape(8, 128, 256, 4, 2, 512, samples=8, length=32)
