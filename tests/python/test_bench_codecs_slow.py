"""Codecs on a pretrained transformer, whose few huge activations defeat a shared scale."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

BENCH = Path(__file__).parents[2] / "bench"


def run_benchmark(*flags):
    command = [sys.executable, BENCH / "lossy_codecs.py", *flags]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=2400).stdout


def test_8_bits_keep_the_first_loss_of_distilgpt2_within_1_percent_at_every_cut(tmp_path):
    run_benchmark("--parts", "cuts", "--json", tmp_path / "results.json")
    cuts = json.loads((tmp_path / "results.json").read_text())["cuts"]
    assert len(cuts["before_layer"]) == 7
    for layer, losses in cuts["before_layer"].items():
        for codec in ("quantize8", "accept"):
            assert cuts["plain_loss"] != losses[codec], f"{codec} did nothing before {layer}"
            assert losses[codec] == pytest.approx(cuts["plain_loss"], rel=0.01), f"{codec} before {layer}"


def test_the_smoke_run_gives_all_tables(tmp_path):
    tables = run_benchmark("--smoke", "--json", tmp_path / "results.json")
    assert tables.count("| `quantize8` |") == 3
