"""What is compared. No setting was chosen from a run of Millrace."""

from dataclasses import dataclass, replace
from enum import Enum
from typing import Literal

LINKS_MBIT = (100, 1000, 10_000)
DISTILGPT2 = "distilbert/distilgpt2"
LORA_RANK = 32
POWERSGD_RANK = 4
ROUND_STEPS = 10  # between two exchanges of EASGD or DiLoCo


class System(Enum):
    ONE_PROCESS = "PyTorch, one process"
    DDP = "DDP"
    PIPELINING = "PyTorch's pipeline"
    ONE_HOST = "`parallelize`, one host"
    ACROSS_HOSTS = "`parallelize` across hosts"
    AS_DDP = "`parallelize` in place of DDP"
    TRAINER = "`Trainer`"

    @property
    def is_millrace(self) -> bool:
        return self not in (System.ONE_PROCESS, System.DDP, System.PIPELINING)

    @property
    def hosts(self) -> int:
        return 1 if self in (System.ONE_PROCESS, System.ONE_HOST) else 2


@dataclass(frozen=True)
class Curve:
    """A sequence of updates. One of the sides that compute them counts the steps to the target."""

    name: str
    batch: int
    rates: tuple[float, ...]  # the likeliest first, because a rate is given up once it cannot win
    eval_steps: int = 20
    lora: bool = False
    seeds: int | None = None  # instead of the study's
    max_steps: int | None = None  # below the study's, if it would be the fastest on no link with more


@dataclass(frozen=True)
class Side:
    """One way to train. Sides with the same `row` are tunings of it, and the fastest counts on each link."""

    system: System
    curve: Curve
    method: str = ""
    tuning: str = ""
    settings: tuple[str, ...] = ()  # Millrace's, as TABLE.KEY=VALUE
    hook: Literal["", "fp16", "powersgd"] = ""
    bucket_mb: float = 25
    cut: int = 0  # of PyTorch's pipeline, as is the next
    microbatches: int = 0
    needs_fit: bool = False  # `Trainer.step` would drain the pipeline or end the round
    depends_on_cut: bool = False  # so its losses differ between two plans
    timed_steps: int = 0  # per turn, if not the study's
    is_ranked: bool = True  # false if it has an advantage that no baseline was given

    @property
    def row(self) -> str:
        return ", ".join(filter(None, [self.system.value, self.method, "LoRA" if self.curve.lora else ""]))

    @property
    def name(self) -> str:
        return f"{self.row} ({self.tuning})" if self.tuning else self.row


@dataclass(frozen=True)
class Setup:
    """What a process needs to start training."""

    task: str
    smoke: bool
    side: Side
    lr: float
    seed: int
    is_timed: bool


@dataclass(frozen=True)
class Study:
    task: str
    model: str
    metric: Literal["accuracy", "loss"]
    target: float
    max_steps: int
    seeds: int
    groups: tuple[tuple[Side, ...], ...]  # each fits in memory, and its sides take turns
    # The sides start once for each inner tuple, and Millrace plans for its first link.
    links_mbit: tuple[tuple[int, ...], ...]
    timed_steps: int  # per turn
    pretrained: str = ""  # a name on Hugging Face
    untested_samples: int = 0  # evaluations start after these, long before the target
    rounds: int = 4
    smoke: bool = False

    @property
    def title(self) -> str:
        return f"Training {self.model} to a test {self.metric} of {self.target}"

    @property
    def sides(self) -> list[Side]:
        return [side for group in self.groups for side in group]

    @property
    def ranked_sides(self) -> list[Side]:
        return [side for side in self.sides if side.is_ranked]

    @property
    def curves(self) -> dict[str, Side]:
        """The side that measures each curve."""
        found: dict[str, Side] = {}
        for side in self.sides:
            found.setdefault(side.curve.name, side)
        return found

    def step_limit(self, curve: Curve) -> int:
        return min(self.max_steps, curve.max_steps or self.max_steps)

    def shortfall(self, point: dict[str, float]) -> float:
        """0 or less if an evaluation meets the target."""
        return self.target - point["accuracy"] if self.metric == "accuracy" else point["loss"] - self.target

    def as_smoke(self) -> "Study":
        return replace(
            self, links_mbit=((10_000, 1000),), smoke=True, max_steps=3, seeds=1, timed_steps=1, rounds=1
        )


def _ddp(curves: dict[int, Curve], bucket_mb: float) -> list[Side]:
    """With and without the fp16 hook, for each number of accumulated batches."""
    sides = [
        Side(System.DDP, curve, tuning=f"{count} batches" if count > 1 else "", bucket_mb=bucket_mb)
        for count, curve in curves.items()
    ]
    return sides + [replace(side, method="fp16 hook", hook="fp16") for side in sides]


def _powersgd_hook(curve: Curve) -> Side:
    """With several buckets, the hook's chained all-reduces may start in different orders on Gloo."""
    return Side(System.DDP, curve, "PowerSGD hook", hook="powersgd", bucket_mb=1024)


def _pipelines(curve: Curve, cuts: tuple[int, ...]) -> list[Side]:
    return [
        Side(System.PIPELINING, curve, tuning=f"cut {cut}, {count} microbatches", cut=cut, microbatches=count)
        for cut in cuts
        for count in (2, 4)
    ]


def _trainer(curve: Curve, method: str, *settings: str) -> Side:
    return Side(System.TRAINER, curve, method, settings=settings)


_STAGES = ("parallel.stages=2", "parallel.replicas=1")
_REPLICAS = "parallel.plan=data-parallel"
_ASA = (_REPLICAS, "parallel.bucket_bytes=0", "parallel.collective=asa")


def _vgg16() -> Study:
    plain = Curve("plain", 128, (0.01, 0.005))
    diloco = _trainer(
        Curve("DiLoCo", 128, (0.01,)), "DiLoCo", _REPLICAS, "parallel.rule=diloco", f"rule.tau={ROUND_STEPS}"
    )
    # As in the paper, its minibatch is that of one data-parallel worker. No other side has that batch.
    pipedream = _trainer(
        Curve("PipeDream", 64, (0.005, 0.01), 40), "PipeDream", *_STAGES, "parallel.schedule=pipedream"
    )
    easgd = _trainer(
        Curve("EASGD", 128, (0.01,)),
        "EASGD",
        _REPLICAS,
        "parallel.rule=easgd",
        f"rule.tau={ROUND_STEPS}",
        "rule.alpha=0.5",
    )
    sides = (
        Side(System.ONE_PROCESS, plain),
        *_ddp({1: plain, 4: Curve("4 batches", 512, (0.02, 0.01), 10, seeds=1, max_steps=140)}, bucket_mb=1),
        _powersgd_hook(Curve("PowerSGD hook", 128, (0.01, 0.005), max_steps=400)),
        *_pipelines(plain, cuts=(5, 10, 17)),  # after each of the first three poolings
        Side(System.ONE_HOST, plain),
        Side(System.ACROSS_HOSTS, plain),
        Side(System.AS_DDP, plain),
        _trainer(plain, "1F1B", *_STAGES, "parallel.schedule=1f1b", "parallel.microbatches=4"),
        replace(pipedream, needs_fit=True, timed_steps=31, is_ranked=False),
        _trainer(plain, "overlapped bsp", _REPLICAS, "parallel.bucket_bytes=1048576"),
        _trainer(plain, "asa", *_ASA),
        _trainer(plain, "asa with fp16", *_ASA, "parallel.codec=fp16"),
        replace(easgd, needs_fit=True, timed_steps=3 * ROUND_STEPS + 1),
        _trainer(
            Curve("PowerSGD", 128, (0.01,)),
            "PowerSGD",
            _REPLICAS,
            "parallel.rule=powersgd",
            f"rule.rank={POWERSGD_RANK}",
        ),
        replace(diloco, timed_steps=ROUND_STEPS),
    )
    return Study(
        task="vgg16",
        model="narrow VGG-16",
        metric="accuracy",
        target=0.75,
        max_steps=600,
        untested_samples=7680,
        seeds=3,
        groups=(sides,),
        links_mbit=tuple((mbit,) for mbit in LINKS_MBIT),
        timed_steps=4,
    )


def _distilgpt2() -> Study:
    plain = Curve("plain", 8, (2e-4,))
    lora = Curve("LoRA", 8, (1.5e-3,), lora=True)
    lora_ddp = _ddp({1: lora}, bucket_mb=1)
    # The cuts balance the stages' multiplications. The head has those of 3.6 trained blocks, or 5.4 frozen.
    contenders = (
        Side(System.ONE_PROCESS, plain),
        *_pipelines(plain, cuts=(5,)),
        Side(System.ONE_HOST, plain),
        Side(System.ACROSS_HOSTS, plain),
        Side(
            System.ACROSS_HOSTS,
            Curve("8-bit boundaries", 8, (2e-4,)),
            "8-bit boundaries",
            settings=("parallel.boundary_codec=quantize8",),
            depends_on_cut=True,
        ),
        Side(System.ONE_PROCESS, lora),
        *lora_ddp,
        *_pipelines(lora, cuts=(6,)),
        Side(System.ONE_HOST, lora),
        Side(System.ACROSS_HOSTS, lora),
        *(replace(side, system=System.AS_DDP) for side in lora_ddp),
    )
    replicas = (
        *_ddp({1: plain, 4: Curve("4 batches", 32, (4e-4,), 10, max_steps=60)}, bucket_mb=25),
        _powersgd_hook(Curve("PowerSGD hook", 8, (2e-4,), max_steps=120)),
    )
    return Study(
        task="distilgpt2",
        model="distilgpt2",
        metric="loss",
        target=3.70,
        max_steps=300,
        seeds=1,
        groups=(contenders, replicas),
        links_mbit=((1000, 100, 10_000),),
        timed_steps=1,
        pretrained=DISTILGPT2,
        untested_samples=640,
    )


STUDIES = {study.task: study for study in (_vgg16(), _distilgpt2())}
EARLIER_NAMES = {"pipedream": "vgg16", "theano-mpi": "vgg16"}
