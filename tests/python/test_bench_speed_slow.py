"""bench/against_pytorch.py as a whole, its FLOP counts, and the pipeline blocks of its converted models."""

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from transformers import GPT2Config, GPT2LMHeadModel

BENCH = Path(__file__).parents[2] / "bench"
sys.path.insert(0, str(BENCH))

from speed.costs import flops_per_sample  # noqa: E402
from speed.tasks import make_task  # noqa: E402
from speed.workloads import WORKLOADS  # noqa: E402

pytestmark = pytest.mark.usefixtures("measured_costs")


@pytest.mark.parametrize("name", [name for name, workload in WORKLOADS.items() if workload.pipelined])
def test_a_converted_models_blocks_give_its_loss(name):
    workload = WORKLOADS[name]
    if name == "distilgpt2":
        GPT2LMHeadModel(GPT2Config(n_layer=2, n_embd=16, n_head=2, vocab_size=99)).save_pretrained("gpt2")
        workload = replace(workload, options={"path": "gpt2"})
    task = make_task(workload).eval()
    inputs, target = task.batch(2)
    chain = torch.nn.Sequential(*task.blocks())
    assert set(chain.parameters()) == set(task.parameters())
    torch.testing.assert_close(task.loss(chain(inputs), target), task(inputs, target))


def test_flops_are_those_of_the_products():
    def flops(name):
        return flops_per_sample(make_task(WORKLOADS[name]))

    # Each weight takes part in three products, except where the input needs no gradient.
    assert flops("mlp") == 4 * 784 * 2048 + 6 * (6 * 2048 * 2048 + 2048 * 10)
    block = 6 * 12 * 256 * 256 + 12 * 128 * 256
    assert flops("gpt") == 128 * (6 * block + 6 * 256 * 256)
    initial_states = 3 * (2 * 4 * 512 * 512)
    assert flops("lstm-lm") == 64 * 6 * (3 * 8 * 512 * 512 + 512 * 256) - initial_states


def test_a_later_invocation_reuses_the_screening_and_reports_a_failure():
    def run(*arguments):
        short = [
            "--rounds=1",
            "--steps=3",
            "--seconds=0.1",
            "--screening-seconds=0.1",
            "--workloads=lenet",
            "--folder=out",
        ]
        setups = ["--setups", "threads", "ddp", "pipeline+channels-last"]
        command = [sys.executable, BENCH / "against_pytorch.py", *short, *setups, *arguments]
        process = subprocess.run(command, capture_output=True, text=True, timeout=600)
        return process, json.loads(Path("out/results.json").read_text())["workloads"]["lenet"]

    process, first = run()
    assert process.returncode == 0 and "Failed" not in process.stdout, process.stdout + process.stderr
    assert first["comparisons"]["pipeline"]["millrace"][0]["layout"].startswith(
        "replicas 1-1, microbatches 4"
    )

    best = run("--add-rounds", "--rounds=2", "--comparisons=best")[1]["comparisons"]["best"]
    for side in ("millrace", "pytorch", "second"):
        assert best[side][:1] == first["comparisons"]["best"][side]
        assert [each["steps"] >= 3 for each in best[side]] == [True] * 3

    process, second = run("--set=parallel.no_such_key=1", "--comparisons=best")
    assert second["screening"] == first["screening"]
    assert process.returncode == 1
    assert "no_such_key" in second["comparisons"]["best"]["millrace"][0]["error"]
    assert "/" not in Path("out/results.json").read_text()
    assert "lenet, best, Millrace:" in process.stdout
