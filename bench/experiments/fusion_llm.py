"""FusionLLM: OP-Fence's placement and AdaTopK, for distilgpt2 on two hosts with a slow link between them."""

import shutil
from dataclasses import dataclass
from functools import partial
from typing import Any

from .harness import Context, Criterion, Experiment, Outcome, Settings, Tables

PAPER_RATIO = 100
LOSS_FACTOR = 1.05  # on the uncompressed run's test loss


@dataclass(frozen=True)
class PipelineRun:
    step_s: float
    test_loss: float
    stages: list[Any]


def write_files(context: Context) -> tuple[Tables, float]:
    """Imports PyTorch, which the other experiments do without."""
    from until.tasks import DistilGpt2

    from .harness.pretrained import write_task

    return write_task(DistilGpt2(smoke=context.short), context.scratch)


def run(context: Context) -> Outcome:
    link, steps = context.linked("8mbit", workers_per_host=2), context.size(full=12, short=2)
    tables, first_loss = context.call(partial(write_files, context))

    def train(plan: object, codec: str = "none", settings: Settings | None = None) -> PipelineRun:
        layout = {"parallel.schedule": "1f1b", "parallel.microbatches": 4}
        common = {**layout, "parallel.plan": plan, "train.batch": 8, "train.max_steps": steps}
        done = link.train(tables, {**common, "parallel.boundary_codec": codec, **(settings or {})})
        found = PipelineRun(done.step_s, done.events("eval")[-1]["loss"], done.read("plan.json")["stages"])
        shutil.rmtree(done.folder)
        return found

    # Ranks are numbered by host, so these stages cross the slow link once. The placement changes no loss.
    dense = train("equal-time", settings={"parallel.stages": 4})
    fenced = train("fusion-llm", settings={"parallel.stages": 4, "train.max_steps": min(steps, 5)})
    fence = context.write("fence.json", {"stages": fenced.stages})
    paper, uniform = (
        train(fence, codec, {"parallel.boundary_ratio": PAPER_RATIO})
        for codec in ("independent-ada-top-k", "independent-top-k")
    )
    default, eight_bits = train(fence, "ada-top-k"), train(fence, "quantize8")

    def described(each: PipelineRun) -> str:
        return f"{dense.step_s / each.step_s:.2f}x and {each.test_loss:.2f}"

    return Outcome(
        figure=f"OP-Fence alone {dense.step_s / fenced.step_s:.2f}x per step. With the paper's AdaTopK "
        f"at ratio {PAPER_RATIO}, {dense.step_s / paper.step_s:.2f}x, and the test loss goes from "
        f"{first_loss:.2f} to {paper.test_loss:.2f}, against {dense.test_loss:.2f} uncompressed. "
        f"Uniform Top-K: {described(uniform)}; `ada-top-k` at its default of 4: {described(default)}; "
        f"`quantize8`: {described(eight_bits)}",
        setting=f"distilgpt2 with a frozen embedding, {steps} steps of AdamW on 8 x 31 tokens, 2 hosts of 2 "
        "stages at 8 Mbit/s",
        gains=[dense.step_s / paper.step_s],
        condition_met=paper.test_loss <= LOSS_FACTOR * dense.test_loss,
    )


EXPERIMENT = Experiment(
    paper="FusionLLM",
    claim="1.45x to 9.39x as fast as the baselines on 48 GPUs with links of 8 Mbit/s to 10 Gbit/s",
    kind="real",
    criterion=Criterion(
        "throughput over uncompressed stages of equal time", paper=1.45, condition="test loss within 5%"
    ),
    differences="One seed, and one run of each. The four stages share two cores. The link is the paper's "
    "slowest.",
    sound_baseline="the stages follow the hosts, so they cross the slow link once",
    run=run,
)
