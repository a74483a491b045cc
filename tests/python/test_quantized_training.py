"""Quantized weights under `parallelize` and `Trainer`."""

import copy
import json
import os
import subprocess

import pytest
import torch
from quantizing import (
    FORMATS,
    STRICT,
    WIDTH,
    LanguageModel,
    assert_same_step,
    decoded_copy,
    largest_tensor,
    model_in,
    quantized_names,
    tokens,
)
from torch import nn
from torch.testing import assert_close
from training import only_with_full, sgd

import millrace
from millrace import _native
from millrace._convert import convert_training

pytestmark = [pytest.mark.usefixtures("isolated"), pytest.mark.filterwarnings("ignore:the last steps")]
STAGES = {"stages": 2, "microbatches": 2}


def full(*values):
    return pytest.param(*values, marks=only_with_full)


def test_converted_calls_read_the_codes_of_every_format():
    model, plain = model_in(FORMATS, blocks=7)
    assert len(set(quantized_names(model).values())) == len(FORMATS)
    millrace.parallelize(model, parallel=STAGES, **STRICT)
    assert_same_step(model, plain)
    assert largest_tensor(lambda: model(tokens()).backward()) == 4 * 9 * WIDTH // 2  # an activation
    millrace.release(model)


def test_quantize_chooses_the_frozen_matrices_and_keeps_their_objects():
    model = LanguageModel()
    weights, original = list(model.parameters()), copy.deepcopy(model)
    millrace.parallelize(model, quantize="nf4", parallel=STAGES, **STRICT)
    assert all(one is other for one, other in zip(model.parameters(), weights, strict=True))
    assert quantized_names(model) == {"embedding.weight": "int8"} | dict.fromkeys(
        ["blocks.0.base.weight", "blocks.0.experts.stacked", "blocks.1.base.weight"], "nf4"
    )
    for weight, before in zip(weights, original.parameters(), strict=True):
        assert (weight - before).abs().max() <= 0.155 * before.abs().max()
    assert_same_step(model, decoded_copy(model))
    millrace.release(model)


@pytest.mark.parametrize(
    ("dtype", "options"),
    [
        (torch.bfloat16, {}),
        full(torch.float16, {}),
        full(None, {"train": {"kernels": "libtorch", "fallback": "error"}}),
        full(None, {"processes": 2}),
    ],
)
def test_other_ways_to_run_a_call(dtype, options):
    model, plain = model_in(["q4_k", "fp8"])
    millrace.parallelize(model, parallel=STAGES, **STRICT | options)
    with torch.autocast("cpu", dtype, enabled=dtype is not None):
        assert_same_step(model, plain, tolerance=torch.finfo(dtype).eps if dtype else 1e-5)
    millrace.release(model)


@only_with_full
def test_a_changed_weight_is_converted_again():
    model, plain = model_in(["q8_0"], has_experts=False)
    millrace.parallelize(model, parallel=STAGES, **STRICT)
    for change in (lambda each: each, lambda each: each.bfloat16().float(), millrace.dequantize):
        change(model), change(plain)
        assert_same_step(model, plain)
    millrace.release(model)


def test_quantize_says_what_it_cannot_do():
    with pytest.raises(millrace.Error, match='expected "int8", "nf4" or None'):
        millrace.parallelize(LanguageModel(), quantize=4)
    with pytest.raises(millrace.Error, match=r"after get_peft_model.*the model has none"):
        millrace.parallelize(nn.Linear(64, 64), quantize="int8")
    model = nn.Sequential(nn.Conv1d(64, 64, 1), nn.Linear(64, 64)).requires_grad_(False)
    with pytest.warns(UserWarning, match="leaves out 51% of the frozen weights, such as 0.weight"):
        millrace.release(millrace.parallelize(model, quantize="int8"))


def test_a_manifest_must_describe_its_codes():
    model, _ = model_in(["q8_0"], blocks=1, has_experts=False)
    converted = convert_training(model, {"tokens": tokens()}, None)
    for key, value, message in [
        ("format", "q2_k", "found .q2_k"),
        ("columns", 512, "rows of 544 bytes"),
        ("roundings", ["int8"], "bfloat16 and float16"),
    ]:
        manifest = copy.deepcopy(converted.manifest)
        next(each for each in manifest["tensors"] if "encoding" in each)["encoding"][key] = value
        with pytest.raises(millrace.Error, match=message):
            _native.Model(json.dumps(manifest), converted.tensors)


@only_with_full
def test_the_export_of_a_run_folder_says_what_it_lacks():
    model, _ = model_in(["q4_k"], has_experts=False)
    with millrace.Trainer(model, sgd(model), run_dir="run", parallel={"workers": 1}) as trainer:
        trainer.step({"tokens": tokens()})
    command = [os.environ["MILLRACE"], "export", "run", "--out", "out.safetensors"]
    done = subprocess.run(command, check=True, capture_output=True, text=True, timeout=120)
    assert "leaves out the quantized weights" in done.stderr
    assert _native.map_weights("out.safetensors").keys().isdisjoint(quantized_names(model))


def with_hook(model):
    model.blocks[0].base.register_full_backward_hook(lambda *_: None)
    return model


@pytest.mark.filterwarnings("ignore:.*Python", "ignore:Full backward hook")
@pytest.mark.parametrize(
    ("prepare", "options"),
    [
        (None, {}),
        full(None, {"live": True}),
        full(None, {"parallel": STAGES, "processes": 2}),
        full(with_hook, {}),
    ],
)
def test_trainer_trains_and_resumes(prepare, options):
    original, batches, losses = LanguageModel(), [{"tokens": tokens()} for _ in range(2)], []
    for batch in batches:
        model = prepare(copy.deepcopy(original)) if prepare else copy.deepcopy(original)
        arguments = {"parallel": {"workers": 1}, "run_dir": "run", "resume": "auto"} | options
        with millrace.Trainer(model, sgd(model), quantize="nf4", **arguments) as trainer:
            losses.append(trainer.step(batch))
            if len(losses) == 2:
                assert trainer.verify(batch)
                state = trainer.state_dict()
                with pytest.warns(UserWarning, match="leaves out the 4 quantized weights"):
                    trainer.export_weights("out")
    millrace.release(millrace.parallelize(original, quantize="nf4"))
    optimizer = sgd(plain := decoded_copy(original))
    for batch, loss in zip(batches, losses, strict=True):
        optimizer.zero_grad()
        (expected := plain(**batch)).backward()
        optimizer.step()
        assert loss == pytest.approx(expected.item(), rel=1e-5)
    assert_close({key: each.clone() for key, each in state.items()}, dict(plain.state_dict()))
    assert len(quantized_names(model)) == 4
    assert _native.map_weights("out").keys() == state.keys() - quantized_names(model).keys() - {"head.weight"}


@only_with_full
def test_other_processes_map_the_codes_also_after_another_conversion():
    frozen = [nn.Linear(256, 256).requires_grad_(False) for _ in range(2)]
    model = nn.Sequential(nn.Linear(4, 256), frozen[0], nn.LeakyReLU(), frozen[1], nn.Linear(256, 2))
    batch, loss_fn = (torch.randn(4, 4), torch.randn(4, 2)), nn.functional.mse_loss
    options = {"quantize": "int8", "parallel": STAGES, "processes": 2}
    with millrace.Trainer(model, sgd(model), loss=loss_fn, **options) as trainer:
        optimizer = sgd(plain := decoded_copy(model))
        (expected := loss_fn(plain(batch[0]), batch[1])).backward()
        optimizer.step()
        assert trainer.step(batch) == pytest.approx(expected.item(), rel=1e-5)
        model[2].negative_slope = plain[2].negative_slope = 0.5
        with pytest.warns(UserWarning, match="converted again"):
            assert trainer.step(batch) == pytest.approx(loss_fn(plain(batch[0]), batch[1]).item(), rel=1e-5)
