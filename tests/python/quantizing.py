"""Quantized weights in every format with their reference values, and models that hold them."""

import copy
import math
from pathlib import Path

import gguf
import simulated_gpus
import torch
from torch import nn
from torch.nn import functional as F
from torch.testing import assert_close

import millrace
from millrace._quantized import QuantizedTensor, packing, quantized_weight

# The offsets of each block's float16 fields.
GGUF_SCALES = {"q8_0": [0], "q5_0": [0], "q5_1": [0, 2], "q4_k": [0, 2], "q5_k": [0, 2], "q6_k": [208]}
FOREIGN = [*GGUF_SCALES, "fp8", "bnb_nf4", "bnb_fp4", "bnb_int8"]
FORMATS = [*FOREIGN, "int8", "nf4"]
VOCABULARY, WIDTH = 45, 256
STRICT = {"train": {"fallback": "error"}, "verbose": False}


def gguf_codes(format, shape):
    """Any bytes are valid, apart from scales that are not finite. The package cannot write K-quants."""
    kind = gguf.GGMLQuantizationType[format.upper()]
    elements, size = gguf.GGML_QUANT_SIZES[kind]
    blocks = torch.randint(256, (math.prod(shape) // elements, size), dtype=torch.uint8)
    scale = {"q8_0": 1e-3, "q5_0": 1e-2, "q5_1": 3e-3, "q4_k": 2e-4, "q5_k": 1e-4, "q6_k": 5e-5}[format]
    for at in GGUF_SCALES[format]:
        blocks[:, at : at + 2] = (torch.randn(len(blocks), 1) * scale).half().view(torch.uint8)
    codes = blocks.view(*shape[:-1], -1)
    return codes, torch.from_numpy(gguf.dequantize(codes.numpy(), kind))


def fp8_rows(shape, tile=(16, 128)):
    values = torch.randn(shape).mul(60).to(torch.float8_e4m3fn)
    scales = torch.rand([-(-size // step) for size, step in zip(shape, tile, strict=True)]) / 500
    factors = scales.repeat_interleave(tile[0], 0).repeat_interleave(tile[1], 1)
    return packing.fp8_rows(values, scales, tile), values.float() * factors[: shape[0], : shape[1]]


def bnb_rows(shape, kind="nf4"):
    """Random codes. The levels of NF4 are those of the definition of NormalFloat."""
    if kind == "int8":
        codes, absmax = torch.randint(-127, 128, shape, dtype=torch.int8), torch.rand(shape[0]) / 5
        return packing.bnb_int8_rows(codes, absmax), codes * (absmax[:, None] * (1 / 127))
    quantiles = [torch.special.ndtri(torch.linspace(0.9677083, 0.5, count).double()) for count in (8, 9)]
    levels = torch.cat([-quantiles[0][:-1], quantiles[1].flip(0)]).div(quantiles[1][0]).float()
    if kind == "fp4":
        levels = (
            torch.tensor([sign * each for sign in (1, -1) for each in (0, 0.0625, 8, 12, 4, 6, 2, 3)]) / 12
        )
    codes, absmax = torch.randint(16, (math.prod(shape),)), torch.rand(math.prod(shape) // 64) / 5
    packed = (codes[::2] * 16 + codes[1::2]).byte()
    values = levels[codes].view(-1, 64) * absmax[:, None]
    return packing.bnb_4bit_rows(packed, absmax, shape, 64, kind), values.view(shape)


def random_weight(format, shape, dtype=torch.float32):
    """Returns a weight and its float32 values. For Millrace's own formats, those are its decoded ones."""
    matrix = (math.prod(shape[:-1]), shape[-1])
    if format in GGUF_SCALES:
        codes, values = gguf_codes(format, shape)
        return quantized_weight(format, codes, shape, dtype), values
    if format in FOREIGN:
        rows, values = fp8_rows(matrix) if format == "fp8" else bnb_rows(matrix, format.removeprefix("bnb_"))
    else:
        rows, values = packing.quantized_rows(torch.randn(shape) / 16, format), None
    codes = packing.codes_in_file(rows, shape)
    values = quantized_weight(format, codes, shape, torch.float32).clone() if values is None else values
    return quantized_weight(rows.format, codes, shape, dtype), values.view(shape)


class Experts(nn.Module):
    """Sorts the tokens by expert and multiplies in groups, as Transformers does."""

    def __init__(self, count=3):
        super().__init__()
        self.stacked = nn.Parameter(torch.randn(count, WIDTH, WIDTH) / 16)

    def forward(self, x, tokens):
        rows, count = x.flatten(0, 1), len(self.stacked)
        chosen, order = F.one_hot(tokens.flatten() % count, count).argmax(1).sort()
        ends = torch.histc(chosen.float(), count, 0, count - 1).cumsum(0, dtype=torch.int32)
        found = F.grouped_mm(rows[order].to(self.stacked.dtype), self.stacked.transpose(-2, -1), offs=ends)
        return torch.empty_like(found).index_copy(0, order, found).view(x.shape)


class Block(nn.Module):
    def __init__(self, has_experts):
        super().__init__()
        self.base, self.experts = nn.Linear(WIDTH, WIDTH), Experts() if has_experts else None
        self.requires_grad_(False)
        self.a, self.b = nn.Linear(WIDTH, 2, bias=False), nn.Linear(2, WIDTH, bias=False)

    def forward(self, x, tokens):
        x = x + (self.base(x) + self.b(self.a(x))).tanh()
        return x + self.experts(x, tokens) if self.experts else x


class LanguageModel(nn.Module):
    """Its ends are tied. The head's input is not contiguous, so matmul repeats the weight."""

    def __init__(self, blocks=2, has_experts=True, vocabulary=VOCABULARY):
        super().__init__()
        self.embedding = nn.Embedding(vocabulary, WIDTH).requires_grad_(False)
        self.embedding.weight.div_(16)
        self.blocks = nn.ModuleList(Block(has_experts and not index % 2) for index in range(blocks))
        self.head = nn.Linear(WIDTH, vocabulary, bias=False)
        self.head.weight = self.embedding.weight

    def forward(self, tokens):
        x = self.embedding(tokens)
        for block in self.blocks:
            x = block(x, tokens)
        return F.cross_entropy(self.head(x[:, :-1]).flatten(0, 1).float(), tokens[:, 1:].flatten())


def tokens(samples=4, length=9):
    return torch.randint(VOCABULARY, (samples, length))


def model_in(formats, **options):
    """Returns a model whose frozen matrices have these formats in turn, and one with their values."""
    plain = LanguageModel(**options)
    matrices = [each for each in plain.parameters() if each.dim() > 1 and not each.requires_grad]
    weights = {}
    for index, matrix in enumerate(matrices):
        weights[id(matrix)], matrix.data = random_weight(formats[index % len(formats)], matrix.shape)
    return copy.deepcopy(plain, weights), plain


def decoded_copy(model):
    millrace.dequantize(plain := copy.deepcopy(model))
    return plain


def quantized_names(model):
    weights = model.named_parameters()
    return {name: each.matrix.encoding.format for name, each in weights if isinstance(each, QuantizedTensor)}


def assert_same_step(model, plain, device="cpu", tolerance=1e-5):
    """The default tolerance allows for another order of float32 sums."""
    batch, found = tokens(), []
    for each, place in ((model, device), (plain, "cpu")):
        each.zero_grad()
        (loss := each(batch.to(place))).backward()
        found.append([loss.cpu(), *(p.grad.cpu() for p in each.parameters() if p.requires_grad)])
    assert_close(*found, rtol=tolerance, atol=tolerance)


def largest_tensor(work):
    """Returns the elements of the largest floating-point tensor that an operator gets during `work`."""
    config = torch.profiler._ExperimentalConfig(profile_all_threads=True)
    with torch.profiler.profile(record_shapes=True, experimental_config=config) as profile:
        work()
    copies = [event for event in profile.events() if event.name == "aten::copy_"]
    return max(math.prod(event.input_shapes[0]) for event in copies)


def resident_bytes(tensors):
    """Adds the resident memory of the mappings that hold these tensors."""
    addresses, total, counts = [each.data_ptr() for each in tensors], 0, False
    for line in Path("/proc/self/smaps").read_text().splitlines():
        key, *values = line.split()
        if not key.endswith(":"):
            begin, end = (int(each, 16) for each in key.split("-"))
            counts = any(begin <= address < end for address in addresses)
        elif key == "Rss:" and counts:
            total += 1024 * int(values[0])
    return total


def run_on_devices():
    """Runs on simulated GPUs."""
    torch.manual_seed(0)
    device = f"{simulated_gpus.NAME}:0"
    for format in FORMATS:
        weight, _ = random_weight(format, (2, 3, 512), torch.float16)
        for each in (weight, weight.bfloat16(), random_weight(format, (1, 256))[0]):
            assert each.to(device).codes.device == torch.device(device)
            assert torch.equal(each.to(device).clone().cpu(), each.clone()), format
    model, plain = model_in(FORMATS, blocks=4, has_experts=False)
    assert_same_step(model.to(device), plain, device)
    assert_same_step(millrace.parallelize(model, **STRICT), plain, device)
    millrace.release(model)

    model = millrace.parallelize(LanguageModel(4, has_experts=False), quantize="nf4", devices="all", **STRICT)
    weights = [each for each in model.parameters() if isinstance(each, QuantizedTensor)]
    assert_same_step(model, plain := plain_on_host(model))
    assert len({each.device for each in weights}) == 2
    assert all(each.device == each.codes.device for each in weights)
    millrace.release(model)
    assert all(each.is_cpu and each.codes.is_cpu for each in weights)
    assert_same_step(model, plain)
    return len(weights)


def plain_on_host(model):
    plain = LanguageModel(4, has_experts=False)
    plain.load_state_dict({key: each.clone().cpu() for key, each in model.state_dict().items()})
    return plain
