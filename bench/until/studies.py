"""What is compared. No setting was chosen from a run of Millrace."""

from dataclasses import dataclass, replace
from typing import Any

FAST_MBIT = 10_000
# The time of an all-reduce over that of PyTorch's step. PipeDream's paper has data parallelism 5.3 times
# slower than its pipeline, which this gives with overlap. At the line rate of its network it would be 2.
PIPEDREAM_RATIO = 5


@dataclass(frozen=True)
class Study:
    title: str
    task: str
    metric: str
    target: float
    train: dict[str, Any]  # the table [train], for DDP too
    rates: list[float]  # the likeliest first, because a rate is given up once it cannot win
    eval_samples: int
    links_mbit: list[int | None]  # rates are tuned on the first. None: the link with PIPEDREAM_RATIO
    candidates: dict[str, str]
    ddp_bucket_mb: int | None = None  # None: the baseline is the first candidate, and not DDP
    backend: str = "gloo"
    seeds: int = 3
    smoke: bool = False
    in_manual: bool = True  # as a table and a plot

    def shortfall(self, point: dict[str, float]) -> float:
        """0 or less if an evaluation meets the target."""
        return self.target - point["accuracy"] if self.metric == "accuracy" else point["loss"] - self.target

    def as_smoke(self) -> "Study":
        return replace(self, train=self.train | {"max_steps": 2}, rates=self.rates[:1], seeds=1, smoke=True)


STAGES = "parallel.stages=2,parallel.replicas=1"
FLUSHED = f"{STAGES},parallel.schedule=1f1b,parallel.microbatches=4"
REPLICAS = "parallel.plan=data-parallel"
# With one microbatch, replicas would wait for each other at every batch norm, which DDP does not.
VGG_REPLICAS = f"{REPLICAS},parallel.microbatches=2"
OVERLAPPED = f"{VGG_REPLICAS},parallel.bucket_bytes=1048576"
AFTER_BACKWARD = f"{VGG_REPLICAS},parallel.bucket_bytes=0"

PIPEDREAM = Study(
    title="VGG-16",
    task="vgg16",
    metric="accuracy",
    target=0.8,
    train={"optimizer": "sgd", "momentum": 0.9, "batch": 128, "epochs": 1},
    rates=[0.01, 0.03, 0.003, 0.1],
    eval_samples=1280,
    links_mbit=[FAST_MBIT, None],
    candidates={
        "overlapped bsp": OVERLAPPED,
        "1F1B": FLUSHED,
        # As in the paper, its minibatch is that of one data-parallel worker.
        "PipeDream": f"{STAGES},parallel.schedule=pipedream,train.batch=64",
    },
    ddp_bucket_mb=1,
)

THEANO_MPI = replace(
    PIPEDREAM,
    title="VGG-16 over MPI",
    links_mbit=[1000],
    candidates={
        "overlapped bsp": f"{OVERLAPPED},parallel.collective=ring",
        "host-staged": f"{AFTER_BACKWARD},parallel.collective=native",
        "asa": f"{AFTER_BACKWARD},parallel.collective=asa",
        "asa with fp16": f"{AFTER_BACKWARD},parallel.collective=asa,parallel.codec=fp16",
        "EASGD": f"{VGG_REPLICAS},parallel.rule=easgd,rule.tau=10,rule.alpha=0.5",
    },
    ddp_bucket_mb=None,
    backend="mpi",
)

DISTILGPT2 = Study(
    title="distilgpt2",
    task="distilgpt2",
    metric="loss",
    target=3.65,  # PyTorch passed it in a trial of 8 steps, and each costs DDP 14 s on the slow link
    train={"optimizer": "adamw", "batch": 4, "epochs": 1, "max_steps": 24},
    rates=[3e-4, 1e-4, 1e-3],
    eval_samples=16,  # a whole round of DiLoCo, so that it pays for the average that is evaluated
    links_mbit=[FAST_MBIT, 100],
    candidates={
        "1F1B": FLUSHED,
        "2BW": f"{STAGES},parallel.schedule=pipedream-2bw,parallel.microbatches=4,"
        "parallel.policy=extrapolate",
        "8-bit 1F1B": f"{FLUSHED},parallel.boundary_codec=quantize8",
        "PowerSGD": f"{REPLICAS},parallel.rule=powersgd,rule.rank=4",
        "DiLoCo": f"{REPLICAS},parallel.rule=diloco,rule.tau=4",
    },
    ddp_bucket_mb=25,
    in_manual=False,  # its runs are too short, and its baseline is far from the best one
)

STUDIES = {"pipedream": PIPEDREAM, "theano-mpi": THEANO_MPI, "distilgpt2": DISTILGPT2}
