"""Quantized weights in eager code."""

import copy
import io
from pathlib import Path

import pytest
import torch
from quantizing import (
    FORMATS,
    GGUF_SCALES,
    assert_same_step,
    fp8_rows,
    gguf_codes,
    model_in,
    quantized_names,
    random_weight,
    resident_bytes,
)
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn import functional as F
from torch.testing import assert_close

import millrace
from millrace import _native
from millrace._quantized import QuantizedTensor, packing, quantized_weight
from millrace._quantized.matrix import Matrix

pytestmark = pytest.mark.usefixtures("isolated")
HALVES = [torch.bfloat16, torch.float16]


@pytest.fixture
def decodes(monkeypatch):
    """The sizes of the decoded copies that Python has asked for."""
    sizes, decode = [], Matrix.decode
    monkeypatch.setattr(Matrix, "decode", lambda self: sizes.append(self.on_meta().numel()) or decode(self))
    return sizes


@pytest.mark.parametrize("format", ["int8", "nf4"])
def test_the_manual_has_the_bits_and_the_largest_error(format):
    torch.manual_seed(0)
    blocks = (2 * torch.rand(1 << 15, 32) - 1) * (1 + torch.rand(1 << 15, 1))
    codes = packing.codes_in_file(packing.quantized_rows(blocks, format), blocks.shape)
    decoded = quantized_weight(format, codes, blocks.shape, torch.float32)
    error = ((decoded - blocks).abs().amax(1) / blocks.abs().amax(1)).max()
    page = (Path(__file__).parents[2] / "docs/frozen-weights.md").read_text()
    (row,) = (line for line in page.splitlines() if line.startswith(f'| `"{format}"` |'))
    bits, bound = map(float, row.split("|")[2:4])
    assert bits == 8 * codes.numel() / blocks.numel()
    assert 0.98 * bound < error <= bound


@pytest.mark.parametrize("format", [*GGUF_SCALES, "fp8"])
def test_values_and_their_casts_are_exact(format):
    weight, values = random_weight(format, (2, 21, 512))
    assert torch.equal(weight, values)
    for first, second in (HALVES, HALVES[::-1]):
        assert torch.equal(weight.to(first).float(), values.to(first).float())
        assert torch.equal(weight.to(first).to(second).double(), values.to(first).to(second).double())


def test_every_fp8_code_is_rounded_as_by_pytorch_at_any_scale():
    values = torch.arange(256).byte().view(torch.float8_e4m3fn).repeat(200, 1)
    scales = torch.cat([torch.logspace(-42, 36, 100), torch.rand(99), torch.ones(1)])
    rows = packing.fp8_rows(values, scales, (1, 256))
    weight = quantized_weight(rows.format, packing.codes_in_file(rows, (200, 256)), (200, 256), torch.float32)
    for dtype in (torch.float32, *HALVES):
        expected = (values.float() * scales[:, None]).to(dtype).float()
        assert_close(weight.to(dtype).float().clone(), expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize(("shape", "tile"), [((130, 300), (128, 128)), ((5, 37), (5, 37)), ((9, 50), (2, 7))])
def test_fp8_tiles_may_be_partial(shape, tile):
    rows, values = fp8_rows(shape, tile)
    weight = quantized_weight(rows.format, packing.codes_in_file(rows, shape), shape, torch.float32)
    assert torch.equal(weight, values)
    assert_close(F.linear(values, weight), F.linear(values, values))


def test_rows_are_used_where_they_lie_in_a_file():
    codes, values = gguf_codes("q6_k", (7, 256))
    Path("file").write_bytes(b"odd" + codes.numpy().tobytes())
    mapped = _native.MappedFile("file").bytes(3, codes.shape)
    weight = quantized_weight("q6_k", mapped, (7, 256), torch.float32, rounded_to=torch.float16)
    assert isinstance(weight, nn.Parameter) and not weight.requires_grad
    assert weight.codes.data_ptr() == mapped.data_ptr() and torch.equal(weight, values.half().float())


def test_sizes_that_do_not_fit_are_refused():
    codes, values = torch.zeros(4, 34, dtype=torch.uint8), torch.zeros(4, 32).to(torch.float8_e4m3fn)
    for message, make in {
        "takes 272 bytes of codes, not 136": lambda: quantized_weight("q8_0", codes, (8, 32), torch.float32),
        "q5_k or q6_k, found .q2_k": lambda: quantized_weight("q2_k", codes, (4, 32), torch.float32),
        "found .bnb_nf4/0": lambda: quantized_weight("bnb_nf4/0", codes, (4, 32), torch.float32),
        "floating-point matrix": lambda: quantized_weight("q8_0", codes, (128,), torch.float32),
        "not 136": lambda: packing.codes_in_file(packing.CodeRows("q8_0", [codes]), (5, 32)),
        "no NF4 matrix": lambda: packing.bnb_4bit_rows(codes, torch.ones(2), (4, 32), 64),
        r"needs \[2, 2\] scales": lambda: packing.fp8_rows(values, torch.ones(1, 4), (2, 16)),
    }.items():
        with pytest.raises(millrace.Error, match=message):
            make()
    with pytest.raises(RuntimeError, match="cannot be multiplied"):
        F.linear(torch.ones(2, 31), quantized_weight("q8_0", codes, (4, 32), torch.float32))


@pytest.mark.parametrize("format", FORMATS)
def test_a_step_decodes_only_the_rows_of_the_embedding(format, decodes):
    model, plain = model_in([format])
    decodes.clear()
    assert_same_step(model, plain)
    assert decodes == [4 * 9 * 256]


def chunked_projection(x, weight):
    """As TRL's fused head computes its logits and their gradient."""
    x, total = x.detach().flatten(0, 1).bfloat16(), torch.zeros(72, 256)
    for part in (weight[start : start + 16].bfloat16() for start in range(0, len(weight), 16)):
        logits = torch.mm(x, part.t(), out=x.new_empty(len(x), len(part)))
        total.addmm_(logits.float(), part.float())
    return total


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.inference_mode])
@pytest.mark.parametrize("dtype", [None, *HALVES])
def test_products_decode_no_copy(mode, dtype, decodes):
    weight, values = random_weight("q4_k", (3, 40, 256))
    bias = torch.randn(40)
    for product in (
        lambda x, w: F.linear(x, w[1], bias),
        lambda x, w: x[:, 1:] @ w[-1, 3:30].T,
        lambda x, w: x[0, :2, :40] @ w.data[0],
        lambda x, w: w[2] @ x[0].t(),
        lambda x, w: torch.bmm(x, w.permute(0, 2, 1)),
        lambda x, w: chunked_projection(x, w[0]),
    ):
        x, found = torch.randn(3, 24, 256, requires_grad=True), []
        for each in (weight, values):
            with mode(), torch.autocast("cpu", dtype, enabled=dtype is not None):
                y = product(x, each)
            found.append([y, *(torch.autograd.grad(y.sum(), x) if y.requires_grad else ())])
        # Another order of a float32 sum can move its rounding to 16 bits by one step.
        tolerance = 1e-5 if found[0][1:] and not dtype else 2 * torch.finfo(torch.bfloat16).eps
        assert_close(*found, rtol=tolerance, atol=tolerance * float(found[1][0].detach().abs().max()))
    assert decodes == []


def test_any_other_operator_gets_the_values(decodes):
    weight, values = random_weight("q5_0", (3, 40, 64))
    decodes.clear()
    for read in (
        lambda w: w[torch.tensor([2, 2])],
        lambda w: w.mT.index_select(2, torch.tensor([5])),
        lambda w: w[1, 7] + w[1].t()[:, -2],
        lambda w: torch.ones_like(w),
    ):
        assert torch.equal(read(weight), read(values))
    assert decodes == [2 * 40 * 64, 3 * 64, 64, 64]
    for read in (
        lambda w: w[:, :, 3:9].half() * 2,
        lambda w: w.mT[1, 5] + w[1, :, 5],
        lambda w: torch.stack(w.view(6, -1)[1:].unbind()[2:]),
        lambda w: w.mT.reshape(-1).norm(),
        lambda w: w[0].long(),
        lambda w: torch.tensor(float(f"{w[0, 1, 2]:.5f}")),
        lambda w: torch.tensor(w[0, :2].tolist()),
    ):
        assert torch.equal(read(weight), read(values))


def test_writes_raise_until_the_weights_are_ordinary():
    model, plain = model_in(["nf4"])
    weight = model.head.weight
    for target in (weight, weight.data, weight[1:], weight[:, 0], weight.view(-1), weight.half()):
        with pytest.raises(millrace.Error, match=r"millrace.dequantize\(model\)"):
            target.zero_()
    with pytest.raises(millrace.Error, match="copy_ cannot write"):
        weight.copy_(plain.head.weight + 1)
    model.load_state_dict(model.state_dict())
    model.load_state_dict(plain.state_dict())
    millrace.dequantize(model)
    assert type(weight) is nn.Parameter and weight is model.embedding.weight
    assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=0)
    assert not weight.zero_().any()


def test_a_weight_that_is_trained_or_assigned_becomes_ordinary():
    model, plain = model_in(["q8_0"])
    with pytest.warns(UserWarning, match="becomes an ordinary one"):
        model.head.requires_grad_()
    plain.head.requires_grad_()
    model.blocks[0].base.weight.data = plain.blocks[0].base.weight.data.clone()
    assert list(quantized_names(model)) == ["blocks.0.experts.stacked", "blocks.1.base.weight"]
    assert_same_step(model, plain)


def test_casts_and_copies_of_a_module_keep_the_codes():
    model, plain = model_in(FORMATS[:4])
    codes, names = model.head.weight.codes, quantized_names(model)
    copied = copy.deepcopy(model.bfloat16().float())
    assert model.head.weight.codes is codes and quantized_names(model) == quantized_names(copied) == names
    assert copied.head.weight is copied.embedding.weight
    assert "<q8_0>, size=(45, 256)" in repr(copied.head.weight)
    assert_same_step(copied, plain.bfloat16().float())


def test_files_get_ordinary_tensors():
    model, plain = model_in(["q6_k", "fp8"])
    torch.save(model.state_dict(), file := io.BytesIO())
    file.seek(0)
    save_file(model.blocks.state_dict(), "blocks")
    for loaded, expected in ((torch.load(file), plain), (load_file("blocks"), plain.blocks)):
        assert not any(isinstance(each, QuantizedTensor) for each in loaded.values())
        assert_close(loaded, expected.state_dict(), rtol=0, atol=0)


def test_quantizing_leaves_neither_source_nor_codes_resident():
    with Path("source").open("wb") as file:
        file.write(torch.randn(2048, 1024).numpy().data)
    source = torch.from_file("source", size=2048 * 1024).view(2048, 1024)
    codes = packing.codes_in_file(packing.quantized_rows(source, "nf4"), source.shape)
    assert codes.nbytes == source.numel() * 4.5 / 8
    assert resident_bytes([codes]) == 0 and resident_bytes([source]) < source.nbytes / 20
