"""Frozen weights that exceed the memory are streamed from their files."""

import os
import re
import tempfile
from pathlib import Path

import pytest
import torch
from hosting import LanguageModel, tokens, train_step, with_adapters
from parallelizing import assert_same_script
from safetensors.torch import load_file, save_file
from torch import nn

import millrace
from millrace import _native
from millrace._convert.weights.unread import UnreadTensor
from millrace._parallel.calls import deferred
from millrace._parallel.workers import placed_plans
from millrace._script.memory import ProcessMemory

WIDTH, BLOCKS = 256, 8
BLOCK_BYTES = 4 * WIDTH * WIDTH * 8
LAYOUT = {"memory_bytes": 4 * BLOCK_BYTES, "microbatches": 2}


def mapped(model):
    """Gives the model its weights as from_pretrained does: in a private mapping of `model.file`."""
    model.file = tempfile.mkstemp(".safetensors", dir=".")[1]
    save_file({name: each.detach() for name, each in model.named_parameters()}, model.file)
    for name, values in load_file(model.file).items():
        model.get_parameter(name).data = values
    return model


def from_files(kind=LanguageModel):
    return mapped(kind(blocks=BLOCKS, width=WIDTH))


def resident_blocks(model):
    mappings = re.findall(
        rf"{Path(model.file).name}\n.*?\nRss: *(\d+)", Path("/proc/self/smaps").read_text(), re.S
    )
    return 1024 * sum(map(int, mappings)) / BLOCK_BYTES


def set_process_bytes(monkeypatch, size):
    monkeypatch.setattr(placed_plans, "process_memory", lambda _: ProcessMemory(size))


def adamw(model):
    return torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=0.01)


def lora_script(wrap):
    model = wrap(with_adapters(from_files()))
    optimizer = adamw(model)
    for samples in (4, 4, 3):
        yield train_step(model, optimizer, tokens(samples))
    with torch.no_grad():
        yield model(tokens(2))[1]


def test_training_follows_pytorch_and_says_that_it_streams(capsys):
    (explanation,) = assert_same_script(lora_script, LAYOUT)
    assert (explanation.stages, explanation.microbatches, explanation.native_share) == (1, 2, 1)
    assert "streamed from their files" in capsys.readouterr().out


def test_it_composes_with_stages_on_hosts():
    layout = LAYOUT | {"memory_bytes": 3 * BLOCK_BYTES}
    (explanation,) = assert_same_script(lora_script, layout, hosts=["localhost"] * 2)
    assert explanation.stages == 3
    assert "streamed from their files" in str(explanation)


def test_only_the_layers_that_have_room_stay_resident(monkeypatch):
    kept = []
    for own_bytes in (10**9, 0):
        set_process_bytes(monkeypatch, own_bytes)
        model = with_adapters(from_files())
        millrace.parallelize(model, parallel={"memory_bytes": 6 * BLOCK_BYTES}, verbose=False)
        for _ in range(2):
            train_step(model, adamw(model), tokens(2))
        kept.append(resident_blocks(model))
        millrace.release(model)
    assert kept[0] < 1 and 3 <= kept[1] < 4


def test_resident_layers_give_way_to_a_second_model(monkeypatch):
    set_process_bytes(monkeypatch, 0)

    def script(wrap):
        model = wrap(with_adapters(from_files()))
        optimizer = adamw(model)
        yield train_step(model, optimizer, tokens(2))
        reference = wrap(from_files())
        with torch.no_grad():
            yield reference(tokens(2))[0]
        yield train_step(model, optimizer, tokens(2))

    assert_same_script(script, {"memory_bytes": 3.9 * BLOCK_BYTES})


def test_a_model_that_just_fits_gives_way_to_its_reference():
    def script(wrap):
        model, reference = wrap(with_adapters(from_files())), wrap(from_files().requires_grad_(False))
        yield reference(tokens(2))[0]
        yield train_step(model, adamw(model), tokens(2))

    for explanation in assert_same_script(script, {"memory_bytes": (BLOCKS + 1) * BLOCK_BYTES}):
        assert explanation.native_share == 1


def test_adapters_may_follow_the_line_and_written_weights_keep_their_values():
    def script(wrap):
        model = with_adapters(wrap(from_files()))
        optimizer = adamw(model)
        for block in model.blocks[:3]:
            block.down.weight[100:130].mul_(2)
            yield train_step(model, optimizer, tokens(2))

    (explanation,) = assert_same_script(script, LAYOUT | {"memory_bytes": 3 * BLOCK_BYTES})
    assert "streamed" in str(explanation)


class Branching(LanguageModel):
    def forward(self, tokens):
        return super().forward(tokens if tokens.sum() >= 0 else -tokens)


@pytest.mark.filterwarnings("ignore:millrace.*runs in Python")
def test_a_model_that_converts_only_in_blocks():
    def script(wrap):
        model = wrap(with_adapters(from_files(Branching)))
        optimizer = adamw(model)
        for _ in range(2):
            yield train_step(model, optimizer, tokens(4))
        kept.append(resident_blocks(model))

    kept = []
    assert_same_script(script, LAYOUT, train=None)
    assert kept[0] > BLOCKS and kept[1] < 1


def test_longer_sequences_make_more_layers_stream(monkeypatch):
    set_process_bytes(monkeypatch, 0)
    model = with_adapters(from_files())
    millrace.parallelize(model, parallel={"memory_bytes": 7 * BLOCK_BYTES}, verbose=False)
    kept = []
    for length in (4, 5, 60):
        train_step(model, adamw(model), tokens(2, length))
        kept.append(resident_blocks(model))
    assert kept[2] < kept[1] - 0.9
    millrace.release(model)


@pytest.mark.parametrize("samples", [1, 2])
def test_deferred_outputs_leave_no_weight_resident(monkeypatch, samples):
    monkeypatch.setattr(deferred, "LEAST_FLOPS", 0)
    model = millrace.parallelize(with_adapters(from_files()), parallel=LAYOUT, verbose=False)
    logits = model(tokens(samples))[1]
    assert isinstance(logits, deferred.DeferredTensor) and resident_blocks(model) < 1
    assert logits.isfinite().all() and resident_blocks(model) < 1
    millrace.release(model)


def test_code_in_python_drops_the_pages_that_it_has_read():
    model = millrace.parallelize(with_adapters(from_files()), parallel=LAYOUT, verbose=False)
    handle = nn.modules.module.register_module_forward_hook(lambda *_: None)
    with handle, torch.no_grad(), pytest.warns(UserWarning, match="runs in Python"):
        model(tokens(2))
    assert resident_blocks(model) < 2
    millrace.release(model)


def test_a_run_that_cannot_fit_says_so_before_loading():
    model = from_files()
    with pytest.raises(millrace.Error, match=r"needs 4\.2 MB for the weights of two layers") as raised:
        millrace.parallelize(model, parallel={"memory_bytes": BLOCK_BYTES})
    assert raised.value.code == "out-of-memory"
    before = resident_blocks(model)
    millrace.parallelize(model, parallel={"memory_bytes": 3 * BLOCK_BYTES}, verbose=False)
    with pytest.raises(millrace.Error, match=r"would need 6\d.* MB for training"):
        model(tokens())
    assert resident_blocks(model) <= before
    assert with_adapters(model)(tokens(2))[0].isfinite()
    millrace.release(model)


def test_no_weight_is_converted_for_a_run_that_cannot_fit():
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2}
    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=99, **sizes)).save_pretrained("model")
    model = millrace.load_pretrained("model", transformers.AutoModelForCausalLM, dtype="float64")
    for quantize in (None, "nf4"):
        with pytest.raises(millrace.Error, match="two layers at a time"):
            millrace.parallelize(
                model.requires_grad_(False), parallel={"memory_bytes": 1e4}, quantize=quantize
            )
    assert all(isinstance(each, UnreadTensor) for each in model.parameters() if each.dim() > 1)


def test_a_truncated_file_is_an_error():
    model = with_adapters(from_files())
    for each in model.parameters():  # small tensors are not streamed page by page
        each.data = each.data if each.nbytes > BLOCK_BYTES / 4 else each.data.clone()
    millrace.parallelize(model, parallel=LAYOUT, train={"fallback": "error"}, verbose=False)
    train_step(model, adamw(model), tokens(2))
    os.truncate(model.file, 3 * BLOCK_BYTES)
    with pytest.raises(millrace.Error, match="cannot read a frozen weight from its file"):
        model(tokens(2))
    millrace.release(model)


def test_releasing_pages_never_changes_a_value():
    save_file({"x": torch.arange(1 << 20)}, "x.safetensors")
    tensors = [load_file("x.safetensors")["x"], torch.from_numpy(torch.arange(1 << 20).numpy())]
    for each in tensors:
        each[5000::70001] = -1
        expected = each.clone()
        _native.release_pages(each)
        assert torch.equal(each, expected)
