"""The scripts that the README and the guide lead with, on tiny models and worker processes."""

import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import tokenizers
import torch
import transformers
from fine_tuning import fine_tune, lora, save_llama
from hosting import HOSTS, remote_devices
from safetensors.torch import load_file
from torch.testing import assert_close
from training import only_with_full

import millrace

pytestmark = pytest.mark.usefixtures("isolated")

README = Path(__file__).parents[2] / "README.md"


def save_gpt2(folder):
    """Its tokenizer knows the commonest words of the README's text. It has no dropout."""
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(unk_token="?"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    trainer = tokenizers.trainers.WordLevelTrainer(vocab_size=64, special_tokens=["?"])
    words.train(["/usr/share/common-licenses/GPL-3"], trainer)
    transformers.PreTrainedTokenizerFast(tokenizer_object=words).save_pretrained(folder)
    zeros = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop", "bos_token_id", "eos_token_id"), 0)
    config = transformers.GPT2Config(vocab_size=64, n_positions=128, n_embd=32, n_layer=2, n_head=2, **zeros)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)


def test_the_readme_script_trains_under_millrace_run_as_in_pytorch(capsys):
    script = re.search(r"```python\n(.*?)```", README.read_text(), re.S)[1]
    save_gpt2(name := "distilbert/distilgpt2")  # a folder comes before the Hub's model of that name
    Path("plain.py").write_text(
        script.replace("millrace.parallelize(model)", "model").replace("tuned", "plain")
    )
    runpy.run_path("plain.py")
    checks = "found = millrace.explain(model)\nassert found.native_share == 1 and found.stages > 1, found"
    Path("tune.py").write_text(script + checks)
    command = [sys.executable, "-m", "millrace", "run", "--processes", "2", "tune.py"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    ours, theirs = (re.findall(r"(?m)^loss (\S+)", text) for text in (done.stdout, capsys.readouterr().out))
    assert len(theirs) > 3
    assert list(map(float, ours)) == pytest.approx(list(map(float, theirs)), abs=1.1e-3)  # three decimals
    initial, tuned, plain = (
        torch.cat([each.flatten() for each in load_file(f"{folder}/model.safetensors").values()])
        for folder in (name, "tuned", "plain")
    )
    assert (tuned - plain).norm() < 0.01 * (plain - initial).norm()  # Adam amplifies rounding


@pytest.mark.parametrize(
    "options",
    [
        {"max_steps": 3},
        pytest.param(
            {"max_steps": 30, "packing": True, "max_length": 24, "per_device_train_batch_size": 2},
            marks=only_with_full,
        ),
    ],
    ids=["padded", "packed"],
)
def test_trl_trains_lora_on_two_workers_as_in_pytorch(options):
    folder, results = save_llama(), []
    for has_line in (False, True):
        model = transformers.AutoModelForCausalLM.from_pretrained(folder)
        if has_line:
            millrace.parallelize(model, hosts=HOSTS, parallel={"microbatches": 2}, verbose=False)
        trainer, losses = fine_tune(model, lora(), bf16=False, **options)
        trainer.save_model(f"adapter-{has_line}")
        results.append((losses, load_file(f"adapter-{has_line}/adapter_model.safetensors")))
    assert_close(*results, rtol=1e-4, atol=1e-5)  # the order of float32 sums
    found = millrace.explain(model)
    assert len(remote_devices(model.parameters())) == 2
    assert found.native_share == 1 and found.conversions <= 2 and found.microbatches > 1, found
    millrace.release(model)
