"""Folders of several architectures through every entry point, and load_pretrained with other libraries."""

import copy
import os
import re
import subprocess
from pathlib import Path

import datasets
import peft
import pytest
import tokenizers
import torch
import transformers
import trl
from hosting import remote_devices
from pretrained import (
    FAMILIES,
    LANGUAGE,
    TEXT,
    TOKENS,
    assert_same_model,
    assert_trains_and_exports,
    blank,
    save,
    stored,
)
from safetensors.torch import load_file, save_file
from training import TWO_STAGES, on_meta, sgd, train_eagerly

import millrace

pytestmark = pytest.mark.usefixtures("isolated")

IMAGE_DATA = 'name = "synthetic"\nchannels = 3\nheight = 8\nwidth = 8\nclasses = 2'
TEXT_DATA = 'name = "tensors"\npath = "tokens.safetensors"'


def loss_of_logits(output, target):
    return torch.nn.functional.cross_entropy(output.logits.flatten(0, -2), target.flatten())


@pytest.mark.parametrize("entry", ["load_pretrained", "weights", "init_weights", "fallback"])
@pytest.mark.parametrize("family", ["mixtral", "qwen3_moe", "gemma3", "vit"])
def test_trainer_loads_the_whole_folder_and_exports_its_keys(family, entry):
    save(family, torch.bfloat16)
    assert_trains_and_exports(family, entry)


@pytest.mark.parametrize("family", ["mixtral", "qwen3_moe", "gemma3", "vit"])
def test_convert_and_parallelize_load_the_whole_folder(family):
    kind, batch = save(family, torch.bfloat16), FAMILIES[family][2]
    assert_same_model(millrace.load_pretrained("base", kind), kind.from_pretrained("base"))
    expected = kind.from_pretrained("base", dtype=torch.float32)
    millrace.convert(on_meta(blank, kind), batch, "folder", weights="base")
    found, parameters = load_file("folder/weights.safetensors"), dict(expected.named_parameters())
    torch.testing.assert_close({name: found[name].float() for name in parameters}, parameters, rtol=0, atol=0)
    model = millrace.parallelize(
        millrace.load_pretrained("base", kind, dtype="float32"), parallel={"stages": 2}
    )
    for each, folder in ((model, "tuned"), (expected, "expected")):
        train_eagerly(each, sgd(each), None, [batch])
        each.save_pretrained(folder)
    millrace.release(model)
    assert stored("tuned").keys() == stored("base").keys()
    torch.testing.assert_close(stored("tuned"), stored("expected"), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("family", ["mixtral", "vit"])
def test_the_command_line_starts_a_model_folder_from_published_keys(family):
    """It takes one step with a negligible rate, on data of the program's own."""
    kind = save(family)
    if family == "vit":
        batch, data = (torch.rand(4, 3, 8, 8), torch.tensor([0, 1, 1, 0])), IMAGE_DATA
    else:
        batch, data = (TOKENS["input_ids"], TOKENS["labels"]), TEXT_DATA
        tokens = {
            f"{split}.{part}": torch.arange(48).view(8, 6) % 40
            for split in ("train", "test")
            for part in ("input", "target")
        }
        save_file(tokens, "tokens.safetensors")
    millrace.convert(blank(kind), batch, "folder", loss_of_logits)
    Path("run.toml").write_text(
        f'[model]\npath = "folder"\n[data]\n{data}\n[parallel]\nworkers = 1\n'
        '[train]\ninit_weights = "base"\nlr = 1e-30\nmax_steps = 1\nbatch = 4\n'
    )
    for arguments in (
        ["train", "run.toml", "--run-dir", "run"],
        ["export", "run", "--out", "out.safetensors"],
    ):
        subprocess.run([os.environ["MILLRACE"], *arguments], check=True, timeout=120)
    torch.testing.assert_close(load_file("out.safetensors"), dict(kind.from_pretrained("base").state_dict()))


def test_other_processes_map_the_converted_experts():
    save("qwen3_moe")
    assert_trains_and_exports("qwen3_moe", "weights", processes=2, parallel=TWO_STAGES)


@pytest.mark.parametrize("trains_base", [False, True])
def test_an_export_with_adapters_has_the_base_only_if_it_changed(trains_base):
    def adapted(base):
        return peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj"]))

    save("mixtral")
    model = adapted(millrace.load_pretrained("base", LANGUAGE))
    model.get_base_model().model.norm.requires_grad_(trains_base)
    with millrace.Trainer(model, sgd(model), parallel={"workers": 1}) as trainer:
        trainer.step(TOKENS)
        trainer.export_weights("tuned")
    assert set(stored("tuned")) == (set(stored("base")) if trains_base else set())
    torch.testing.assert_close(
        LANGUAGE.from_pretrained("tuned")(**TOKENS).logits, model.eval()(**TOKENS).logits
    )
    again = adapted(blank(LANGUAGE) if trains_base else LANGUAGE.from_pretrained("base"))
    millrace.Trainer(again, sgd(again), train={"init_weights": "tuned"})
    torch.testing.assert_close(again.state_dict(), model.state_dict())


def resident_mb(kind):
    return int(re.search(rf"{kind}:\s*(\d+)", Path("/proc/self/status").read_text())[1]) / 1024


def test_converted_weights_take_no_anonymous_memory_and_no_disk_before_their_use():
    def temporary_files():
        return Path("/proc/self/maps").read_text().count(str(Path("cache").absolute()))

    sizes = TEXT | {"hidden_size": 256, "intermediate_size": 1024, "num_hidden_layers": 8}
    LANGUAGE.from_config(transformers.MixtralConfig(**sizes), dtype=torch.bfloat16).save_pretrained("base")
    anonymous, resident = resident_mb("RssAnon"), resident_mb("VmRSS")
    model = millrace.load_pretrained("base", LANGUAGE, dtype=torch.float32)  # 200 MB
    assert temporary_files() == 0 and resident_mb("VmRSS") < resident + 30
    with torch.no_grad():
        model(**TOKENS)
    assert temporary_files() == 16 and resident_mb("RssAnon") < anonymous + 30


def test_trl_trains_adapters_across_hosts():
    words = {f"w{index}": index for index in range(40)}
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "w0")), eos_token="w2"
    )
    config = transformers.LlamaConfig(
        **TEXT | {"num_hidden_layers": 4, "hidden_size": 128, "intermediate_size": 256}
    )
    LANGUAGE.from_config(config, dtype=torch.bfloat16).save_pretrained("base")
    rows = datasets.Dataset.from_dict({"input_ids": TOKENS["input_ids"].tolist()})

    def adapters(model, folder):
        torch.manual_seed(0)
        settings = trl.SFTConfig(
            folder, max_steps=2, optim="sgd", learning_rate=0.5, use_cpu=True, bf16=False
        )
        lora = peft.LoraConfig(target_modules=["q_proj", "v_proj"])
        trainer = trl.SFTTrainer(
            model, settings, train_dataset=rows, processing_class=copy.deepcopy(tokenizer), peft_config=lora
        )
        trainer.train()
        trainer.save_model(folder)
        return load_file(f"{folder}/adapter_model.safetensors")

    expected = adapters(LANGUAGE.from_pretrained("base", dtype="float32"), "expected")
    eager, placed = (millrace.load_pretrained("base", LANGUAGE, dtype="float32") for _ in range(2))
    torch.testing.assert_close(adapters(eager, "eager"), expected)
    millrace.parallelize(placed, hosts=["localhost"] * 2)
    torch.testing.assert_close(adapters(placed, "placed"), expected, rtol=1e-4, atol=1e-5)
    assert remote_devices(placed.parameters())
    millrace.release(placed)
