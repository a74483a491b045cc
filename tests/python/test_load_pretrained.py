"""load_pretrained, and the key matcher that it shares with weights=, init_weights and exports."""

import copy
import json
import os
import pickle
from pathlib import Path

import huggingface_hub
import peft
import pretrained
import pytest
import torch
import transformers
from pretrained import LANGUAGE, TOKENS, assert_same_model, assert_same_state, blank, save, stored
from quantizing import quantized_names
from safetensors.torch import load_file, save_file
from training import on_meta, sgd, train_eagerly
from transformers.core_model_loading import PermuteForRope, WeightConverter

import millrace
from millrace import _native
from millrace._convert.weights import formats, quantization, weight_names
from millrace._convert.weights.stored import StoredTensor
from millrace._convert.weights.unread import UnreadTensor, read_once
from millrace._convert.weights.weights import Weights
from millrace._quantized import codes_of
from millrace._tensors import mapped

pytestmark = pytest.mark.usefixtures("isolated")

FILE = "base/model.safetensors"
EXPERT = "model.layers.0.block_sparse_moe.experts.2.w1.weight"


def unread(model):
    return {
        name.rpartition(".")[2]
        for name, each in model.named_parameters()
        if isinstance(each, UnreadTensor) and each.unread.converted is None
    }


def both(kind=LANGUAGE, **options):
    torch.manual_seed(1)
    model = millrace.load_pretrained("base", kind, **options)
    torch.manual_seed(1)
    return model, kind.from_pretrained("base", **options)


def test_only_converted_weights_wait_and_training_leaves_the_files_alone():
    save("mixtral")
    before, (model, expected) = stored("base"), both()
    optimizer = sgd(model)
    model.to("cpu").float().requires_grad_(True).state_dict()
    twin, experts = copy.deepcopy(model), model.model.layers[0].mlp.experts
    assert torch.equal(read_once(experts.down_proj), expected.model.layers[0].mlp.experts.down_proj)
    assert unread(model) == unread(twin) == {"gate_up_proj", "down_proj"}
    assert_same_state(pickle.loads(pickle.dumps(copy.deepcopy(twin))), expected)
    assert train_eagerly(model, optimizer, None, [TOKENS] * 2) == train_eagerly(
        expected, sgd(expected), None, [TOKENS] * 2
    )
    assert {type(each) for each in model.parameters()} == {torch.nn.Parameter}
    assert_same_model(model, expected)
    assert_same_state(twin, LANGUAGE.from_pretrained("base"))
    torch.testing.assert_close(stored("base"), before, rtol=0, atol=0)


def test_a_cast_model_with_ties_a_new_head_or_adapters():
    save("gemma3_text", torch.bfloat16)
    model, expected = both(dtype=torch.float32)
    adapted = peft.get_peft_model(copy.deepcopy(model), peft.LoraConfig(target_modules="all-linear"))
    adapted.save_pretrained("adapter")
    matrices = [each for name, each in adapted.named_parameters() if each.dim() > 1 and "lora_" not in name]
    assert all(each.unread.converted is None and not each.requires_grad for each in matrices)
    copy.deepcopy(model).save_pretrained("again")
    assert stored("again").keys() == stored("base").keys()
    assert_same_model(model, expected)
    assert_same_model(*both(transformers.AutoModelForSequenceClassification, dtype="float32", num_labels=3))
    assert "lora_A" in str(millrace.load_pretrained("adapter", LANGUAGE))
    assert "lora_A" in str(LANGUAGE.from_pretrained("adapter"))


def test_an_unread_weight_in_a_custom_function_and_in_assignments():
    class Square(torch.autograd.Function):
        @staticmethod
        def forward(context, weight):
            context.save_for_backward(weight)
            return weight * weight

        @staticmethod
        def backward(context, gradient):
            return 2 * gradient * context.saved_tensors[0]

    save("mixtral", torch.bfloat16)
    model, expected = both(dtype=torch.float32)
    alias = torch.zeros(1)
    alias.data = model.lm_head.weight.detach()  # which PyTorch does not tell the weight's class
    assert torch.equal(alias, expected.lm_head.weight)
    for each in (model, expected):
        Square.apply(each.lm_head.weight).sum().backward()
        each.state_dict()["model.embed_tokens.weight"].mul_(2)
        each.model.layers[0].mlp.gate.weight.data = torch.ones(11, 16)
        each.model.layers[0].self_attn.k_proj.weight.data[0] = 3
    assert torch.equal(model.lm_head.weight.grad, expected.lm_head.weight.grad)
    assert_same_model(model, expected)


def test_unaligned_and_pickled_files():
    save("mixtral", max_shard_size="1GB")
    expected, content = copy.deepcopy(LANGUAGE.from_pretrained("base")), Path(FILE).read_bytes()
    state, length = copy.deepcopy(load_file(FILE)), int.from_bytes(content[:8], "little")
    Path(FILE).write_bytes(
        (length + 1).to_bytes(8, "little") + content[8 : 8 + length] + b" " + content[8 + length :]
    )
    assert_same_model(millrace.load_pretrained("base", LANGUAGE), expected)
    Path(FILE).unlink()
    torch.save(state, "base/pytorch_model.bin")
    assert_same_model(millrace.load_pretrained("base", LANGUAGE), expected)
    os.truncate("base/pytorch_model.bin", 999)
    with pytest.raises(millrace.Error, match=r"pytorch_model\.bin: cannot read"):
        millrace.load_pretrained("base", LANGUAGE)


def assert_refused_everywhere(message, with_init_weights=True):
    config = pretrained.FAMILIES["mixtral"][0]()
    empty, full = on_meta(LANGUAGE.from_config, config), LANGUAGE.from_config(config)
    entries = [
        lambda: millrace.load_pretrained("base", LANGUAGE),
        lambda: millrace.Trainer(empty, sgd(empty), weights="base"),
        lambda: millrace.Trainer(full, sgd(full), train={"init_weights": "base"}),
    ]
    for entry in entries[: 2 + with_init_weights]:
        with pytest.raises(millrace.Error, match=message):
            entry()


def test_errors_name_the_file_and_the_tensor():
    save("mixtral", max_shard_size="1GB")
    state = copy.deepcopy(load_file(FILE))
    save_file(state | {EXPERT: torch.ones(3, 16)}, FILE)
    assert_refused_everywhere(rf"{FILE}: cannot make .*{EXPERT}' of the shape \[3, 16\]")
    save_file({key: each for key, each in state.items() if key != EXPERT}, FILE)
    assert_refused_everywhere(f"{FILE}: cannot make .*gate_up_proj' from 21 ")
    save_file(state | {"lm_head.weight": torch.ones(41, 16)}, FILE)
    assert_refused_everywhere(f"{FILE}: 'lm_head.weight' has the shape", with_init_weights=False)
    assert millrace.load_pretrained("base", LANGUAGE, ignore_mismatched_sizes=True).lm_head.weight.std() < 0.1
    os.truncate(FILE, Path(FILE).stat().st_size - 1)
    assert_refused_everywhere(f"{FILE}: .* end in tensor `model.norm.weight`")
    Path(FILE).unlink()
    save("mixtral")
    shard = "base/" + json.loads(Path(f"{FILE}.index.json").read_text())["weight_map"][EXPERT]
    save_file({key: each.clone() for key, each in load_file(shard).items() if key != EXPERT}, shard)
    assert_refused_everywhere(f"(?=.*{Path(shard).name}).*{EXPERT}")


def test_other_quantized_formats_are_refused_by_name():
    save("mixtral", max_shard_size="1GB")
    config = json.loads(Path("base/config.json").read_text())
    for name, settings in {
        "bitsandbytes FP4": {"quant_method": "bitsandbytes", "load_in_4bit": True},
        "bitsandbytes int8": {"quant_method": "bitsandbytes", "load_in_8bit": True},
        "FP8 without blocks": {"quant_method": "fp8"},
        "gptq": {"quant_method": "gptq"},
        "awq": {"quant_method": "awq"},
    }.items():
        Path("base/config.json").write_text(json.dumps(config | {"quantization_config": settings}))
        assert_refused_everywhere(f"quantized as {name}")
    Path("base/config.json").unlink()
    Path(FILE).rename("base/model.gguf")
    assert_refused_everywhere("quantized as GGUF")
    with pytest.raises(millrace.Error, match="takes no device_map"):
        millrace.load_pretrained("base", LANGUAGE, device_map="auto")


def test_weights_takes_a_name_on_the_hub(monkeypatch):
    def download(name, allow_patterns):
        if name != "owner/model":
            raise OSError("not found")
        return str(Path("base").absolute())

    monkeypatch.setattr(huggingface_hub, "snapshot_download", download)
    model = on_meta(blank, save("mixtral"))
    state = millrace.Trainer(model, sgd(model), weights="owner/model").state_dict()
    torch.testing.assert_close(dict(state), dict(LANGUAGE.from_pretrained("base").state_dict()))
    with pytest.raises(millrace.Error, match=r"owner/other: .*no such file.*Hub.*not found"):
        millrace.Trainer(model, sgd(model), weights="owner/other")


def test_stacked_experts_train_from_files_and_export_under_their_keys():
    save("mixtral")
    model = pretrained.assert_trains_and_exports("mixtral", "weights")
    for call in (lambda: model.generate(TOKENS["input_ids"]), lambda: model.save_pretrained("other")):
        with pytest.raises(millrace.Error, match="export_weights"):
            call()


def test_a_rule_that_permutes_runs_on_the_values():
    model = blank(save("gemma3_text"))
    rule = WeightConverter("q_proj.weight", "q_proj.weight", [PermuteForRope(permute_layer_names=["q_proj"])])
    name = "model.layers.0.self_attn.q_proj.weight"
    source = weight_names.match(model, formats.open_files("base"), [rule]).sources[name]
    expected = stored("base")[name].view(2, 4, 2, 16).transpose(1, 2).reshape(16, 16)
    assert torch.equal(source.read(torch.float64), expected.double())


def test_init_weights_renames_keys_inside_a_wrapper():
    kind = save("vit")
    model = torch.nn.ModuleDict({"backbone": blank(kind), "head": torch.nn.Linear(2, 2)})
    with pytest.warns(UserWarning, match=r"24 of 26 .* head.weight \(not in the file\), head.bias [^;]*$"):
        millrace.Trainer(model, sgd(model), train={"init_weights": "base"})
    assert_same_state(model["backbone"], kind.from_pretrained("base"))


def initialized(model, path):
    millrace.Trainer(model, sgd(model), train={"init_weights": path})
    return model


@pytest.mark.parametrize("names", [("default", "b"), ("task",)])
def test_each_adapter_starts_from_its_own_export(names):
    def adapted(names=names):
        lora = peft.LoraConfig(target_modules=["q_proj"], init_lora_weights=False)
        model = peft.get_peft_model(LANGUAGE.from_pretrained("base"), lora, names[0])
        for name in names[1:]:
            model.add_adapter(name, lora)
        return model

    save("gemma3_text")
    model, again = adapted(), adapted()
    with millrace.Trainer(model, sgd(model), parallel={"workers": 1}) as trainer:
        trainer.step(TOKENS)
        trainer.export_weights("tuned")
    with millrace.Trainer(
        again, sgd(again), parallel={"workers": 1}, train={"init_weights": "tuned"}
    ) as trainer:
        assert_same_state(again, model)
        trainer.step(TOKENS)
        with pytest.raises(millrace.Error, match="would overwrite the adapter"):
            trainer.export_weights("tuned")
        trainer.export_weights("other")
    renamed = initialized(adapted(["sole"]), f"tuned/{names[-1]}")
    torch.testing.assert_close(
        peft.get_peft_model_state_dict(renamed, adapter_name="sole"),
        peft.get_peft_model_state_dict(model, adapter_name=names[-1]),
    )


@pytest.mark.filterwarnings("ignore:init_weights. 23 of 25")  # BertModel has no classifier
@pytest.mark.parametrize("name", ["encoder", "bert"])
def test_a_wrapper_whose_names_occur_in_its_transformers_model(name):
    def wrapper(kind):
        return torch.nn.ModuleDict({name: kind(config), "classifier": torch.nn.Linear(16, 2)})

    config = transformers.BertConfig(vocab_size=40, **pretrained.SIZES)
    for kind in (transformers.BertModel, transformers.BertForSequenceClassification):
        source = wrapper(kind)
        source[name].save_pretrained(kind.__name__)
        assert_same_state(initialized(wrapper(kind), kind.__name__)[name], source[name])
    save_file(source["classifier"].state_dict(prefix="classifier."), "head.safetensors")
    model = wrapper(kind)
    backbone = copy.deepcopy(model[name])
    with pytest.warns(UserWarning, match="init_weights: 2 of"):
        initialized(model, "head.safetensors")
    assert_same_state(model["classifier"], source["classifier"])
    assert_same_state(model[name], backbone)


@pytest.mark.parametrize("dtypes", [(torch.bfloat16, torch.float32), (torch.float32, torch.bfloat16)])
def test_quantize_reads_no_unread_weight_into_memory(dtypes, monkeypatch):
    sizes = pretrained.TEXT | {"hidden_size": 64, "intermediate_size": 192, "num_local_experts": 3}
    LANGUAGE.from_config(transformers.MixtralConfig(**sizes)).to(dtypes[0]).save_pretrained("base")
    model, expected = both(dtype=dtypes[1])
    monkeypatch.delattr(StoredTensor, "read")
    for each in (model, expected):
        quantization.quantize_in_place(each.requires_grad_(False), "int8")
    assert {"lm_head.weight", "model.layers.0.mlp.experts.gate_up_proj"} <= set(quantized_names(model))
    for found, wanted in zip(model.parameters(), expected.parameters(), strict=True):
        assert torch.equal(codes_of(found), codes_of(wanted))


def test_other_processes_get_the_address_of_one_copy_of_the_codes():
    values = {"a": torch.randint(256, (3, 7001)).byte(), "b": torch.randint(256, (2, 5, 9000)).byte()}
    codes = {name: mapped.read_only_bytes([each], each.shape) for name, each in values.items()}
    weights = Weights()
    message = pickle.dumps(weights.portable(codes))
    assert len(message) < 1000
    assert weights.portable(codes) == pickle.loads(message)  # as after a restart
    for name, (path, offset, shape) in pickle.loads(message).items():
        assert _native.MappedFile(path).bytes(offset, list(shape)).equal(values[name])
