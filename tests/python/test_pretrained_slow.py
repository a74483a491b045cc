"""Pretrained distilgpt2, with its tied embedding, follows eager PyTorch in a pipeline of two workers.

Run as a script with a number of processes and a planner, this file trains and writes losses.json and tuned/.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import millrace

MODEL = "distilbert/distilgpt2"
STEPS, BATCH, LENGTH = 20, 2, 32
CLIP_NORM = 1.0
TOLERANCE = 1e-3  # float32 sums in another order, which AdamW magnifies over the steps


def load():
    model = AutoModelForCausalLM.from_pretrained(MODEL, attn_pdrop=0.0, embd_pdrop=0.0, resid_pdrop=0.0)
    return model, torch.optim.AdamW(model.parameters(), lr=5e-5)


def load_batches():
    """The training batches, and one more."""
    text = " ".join(Path("/usr/share/common-licenses/GPL-3").read_text().split())
    tokens = AutoTokenizer.from_pretrained(MODEL)(text, verbose=False).input_ids
    rows = torch.tensor(tokens[: (STEPS + 1) * BATCH * LENGTH]).view(-1, BATCH, LENGTH)
    *batches, held_out = [{"input_ids": ids, "labels": ids} for ids in rows]
    return batches, held_out


def train(processes, planner):
    model, optimizer = load()
    batches, _ = load_batches()
    layout = {"stages": 2, "microbatches": 2, "plan": planner}
    with millrace.Trainer(
        model, optimizer, parallel=layout, train={"clip_norm": CLIP_NORM}, processes=processes
    ) as trainer:
        ranks = [stage["ranks"] for stage in trainer.plan(batches[0]).stages]
        may_keep_ends = processes > 1 and planner == "pipedream"
        assert ranks == [[0], [1]] or (may_keep_ends and ranks == [[0], [1], [0]])
        losses = [trainer.step(batch) for batch in batches]
    if os.environ.get("RANK", "0") == "0":
        Path("losses.json").write_text(json.dumps(losses))
        model.save_pretrained("tuned")


@pytest.fixture(scope="module")
def eager():
    """The loss of each step, and the trained model's loss on the held-out batch."""
    model, optimizer = load()
    batches, held_out = load_batches()
    model.train()
    losses = []
    for batch in batches:
        optimizer.zero_grad()
        loss = model(**batch).loss
        loss.backward()
        assert torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM) > CLIP_NORM
        optimizer.step()
        losses.append(loss.item())
    return losses, model(**held_out).loss.item()


TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]


@pytest.mark.parametrize(
    "arguments",
    [[__file__, "1", "pipedream"], [__file__, "2", "pipedream"], [*TORCHRUN, __file__, "1", "equal-layers"]],
    ids=["threads", "processes", "torchrun"],
)
def test_distilgpt2_follows_eager_pytorch(eager, arguments):
    subprocess.run([sys.executable, "-I", *arguments], check=True, timeout=1000)
    losses, held_out_loss = eager
    assert json.loads(Path("losses.json").read_text()) == pytest.approx(losses, abs=TOLERANCE)

    tuned, report = AutoModelForCausalLM.from_pretrained("tuned", output_loading_info=True)
    assert not any(report.values())
    assert tuned.lm_head.weight is tuned.transformer.wte.weight
    assert tuned(**load_batches()[1]).loss.item() == pytest.approx(held_out_loss, abs=TOLERANCE)


if __name__ == "__main__":
    train(int(sys.argv[1]), sys.argv[2])
