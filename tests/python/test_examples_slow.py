"""Runs the examples that download a pretrained model, for a few steps each."""

import json
import re
import subprocess
import sys
import wave
from pathlib import Path

import pytest
import timm
import torch
from peft import PeftModel
from PIL import Image
from transformers import (
    AutoModelForCausalLM,
    AutoModelForObjectDetection,
    AutoModelForSpeechSeq2Seq,
    AutoTokenizer,
)

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples" / "python"
GPL = Path("/usr/share/common-licenses/GPL-3")


def run(script, *arguments):
    command = [sys.executable, "-I", script, *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=900)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def tune_briefly(script):
    Path("text.txt").write_text(GPL.read_text()[:6000])
    output = run(script, "text.txt", "--steps=4", "--batch=4", "--length=32")
    before, after = map(float, re.search(r"test loss: (\S+) -> (\S+)", output).groups())
    assert after < before


def accuracy_in(output):
    return float(re.search(r"test accuracy: (\S+)%", output)[1]) / 100


def first_script_of(page):
    return re.search(r"```python\n(.*?)```", (ROOT / page).read_text(), re.S)[1]


@pytest.mark.parametrize("options", ["", ", processes=2", ", hosts=['localhost'] * 2"])
def test_the_readme_example(options):
    script = first_script_of("README.md").replace("parallelize(model)", f"parallelize(model{options})")
    Path("readme.py").write_text(script + "assert millrace.explain(model).native_share == 1")
    run("readme.py")
    tuned = AutoModelForCausalLM.from_pretrained("tuned")
    initial = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    assert not torch.equal(tuned.lm_head.weight, initial.lm_head.weight)


def test_finetune_gpt2():
    tune_briefly(EXAMPLES / "finetune_gpt2.py")
    AutoTokenizer.from_pretrained("tuned")
    tuned = AutoModelForCausalLM.from_pretrained("tuned")
    initial = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    assert not torch.equal(tuned.lm_head.weight, initial.lm_head.weight)


def test_large_model():
    run(EXAMPLES / "large_model.py", "--steps=2", "--length=32", "--processes=2")
    tuned = AutoModelForCausalLM.from_pretrained("tuned")
    initial = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    assert 0 < (tuned.lm_head.weight - initial.lm_head.weight).abs().max() < 1e-3  # two steps of 5e-5


def test_lora_gpt2():
    tune_briefly(EXAMPLES / "lora_gpt2.py")
    base = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    adapted = PeftModel.from_pretrained(base, "adapter")
    zero_at_first = [value for name, value in adapted.named_parameters() if "lora_B" in name]
    assert len(zero_at_first) == 6
    assert all(value.any() for value in zero_at_first)


def test_resnet_fashion_mnist():
    output = run(EXAMPLES / "resnet_fashion_mnist.py", "--steps=30", "--batch=32", "--test-samples=200")
    assert accuracy_in(output) > 0.3  # guessing gives 0.1
    timm.create_model("resnet18", in_chans=1, num_classes=10).load_state_dict(torch.load("resnet18.pt"))


def test_classify_distilbert():
    output = run(EXAMPLES / "classify_distilbert.py", "--steps=3", "--batch=4", "--length=48")
    assert 0 < accuracy_in(output) <= 1
    assert re.search(r"^(Apache|GFDL|GPL|MPL)\S+: You may", output, re.M)


def test_detect_detr():
    coco = {"categories": [{"id": 7, "name": "square"}], "images": [], "annotations": []}
    for index in range(4):
        image = Image.new("RGB", (80 + 10 * index, 64))
        for left in range(0, 25 * index, 25):
            image.paste("red", (left, 10, left + 20, 30))
            box = {"image_id": index, "category_id": 7, "bbox": [left, 10, 20, 20], "area": 400}
            coco["annotations"].append(box)
        image.save(f"{index}.png")
        coco["images"].append({"id": index, "file_name": f"{index}.png"})
    Path("annotations.json").write_text(json.dumps(coco))
    output = run(EXAMPLES / "detect_detr.py", ".", "--steps=3", "--size=96")
    assert len(re.findall(r"loss \d", output)) == 3
    tuned = AutoModelForObjectDetection.from_pretrained("detector")
    initial = AutoModelForObjectDetection.from_pretrained("facebook/detr-resnet-50")
    assert tuned.config.id2label == {0: "square"}
    change = tuned.model.input_projection.weight - initial.model.input_projection.weight
    assert 1e-5 < change.abs().max() < 1e-4  # three steps of 2e-5


def test_transcribe_whisper():
    for index in range(5):
        with wave.open(f"{index}.wav", "wb") as file:
            file.setparams((1, 2, 16000, 0, "NONE", ""))
            file.writeframes((8000 * torch.sin(torch.arange(4000 * (index + 1)) / 6)).short().numpy())
        Path(f"{index}.txt").write_text(f"A {'long ' * index}tone.")
    output = run(EXAMPLES / "transcribe_whisper.py", ".", "--steps=2", "--batch=2")
    before, after = map(float, re.search(r"test loss: (\S+) -> (\S+)", output).groups())
    assert after < before
    tuned = AutoModelForSpeechSeq2Seq.from_pretrained("transcriber")
    initial = AutoModelForSpeechSeq2Seq.from_pretrained("openai/whisper-tiny")
    assert not torch.equal(tuned.proj_out.weight, initial.proj_out.weight)
