"""The types that describe a study. `studies` holds the published ones."""

from dataclasses import dataclass, replace
from enum import Enum
from typing import Literal

HOST_CORES = 0.22  # each host's CPU quota, so that eight run side by side on two cores
TUNING_SEED = 0  # the reported seeds count from 1


class System(Enum):
    ONE_PROCESS = "PyTorch, one host"
    DDP = "DDP"
    PIPELINING = "PyTorch's pipeline"
    ACROSS_HOSTS = "The one line"
    AS_DDP = "The one line under torchrun"
    TRAINER = "`Trainer`"

    @property
    def is_millrace(self) -> bool:
        return self not in (System.ONE_PROCESS, System.DDP, System.PIPELINING)


@dataclass(frozen=True)
class Curve:
    """A sequence of updates. The first side that computes them counts their steps to the target."""

    name: str
    first_lr: float  # where the search for the rate starts
    variants: tuple[str, ...] = ()  # other values of one key, which are tried at the best rate
    checks_quality: bool = False  # whether the accuracy after equal steps is measured too


@dataclass(frozen=True)
class Side:
    """One way to train."""

    system: System
    method: str
    curve: Curve
    batches: tuple[int, ...]  # the candidates, ascending
    settings: tuple[str, ...] = ()  # Millrace's, as TABLE.KEY=VALUE
    hook: Literal["", "fp16", "powersgd"] = ""
    cuts: tuple[int, ...] = ()  # the layer or block with which each stage after the first starts
    has_flush: bool = True
    untimed_steps: int = 1  # before the timed steps of a turn, and without a flush also after them
    timed_steps: int = 2

    @property
    def name(self) -> str:
        return f"{self.system.value}, {self.method}" if self.method else self.system.value

    @property
    def plans_itself(self) -> bool:
        """Whether Millrace chooses a part of the layout, from the hosts and links that it measures."""
        return self.system is System.ACROSS_HOSTS and not self.cuts


@dataclass(frozen=True)
class Testbed:
    """Equal hosts behind one switch, and the sides that take turns on them."""

    hosts: int
    mbit: int
    sides: tuple[Side, ...]

    @property
    def name(self) -> str:
        link = f"{self.mbit} Mbit/s" if self.mbit < 1000 else f"{self.mbit // 1000} Gbit/s"
        return f"{self.hosts} hosts, {link}"

    def side(self, method: str) -> Side:
        (found,) = (side for side in self.sides if side.method == method)
        return found


@dataclass(frozen=True)
class Setup:
    """What a process needs to start training."""

    task: str
    smoke: bool
    side: Side
    hosts: int
    batch: int
    lr: float
    seed: int = TUNING_SEED
    variant: str = ""
    decay_steps: int = 0  # in which the rate falls linearly to zero; 0 for a constant rate


@dataclass(frozen=True)
class Study:
    task: str
    model: str
    metric: Literal["accuracy", "loss"]
    target: float
    testbeds: tuple[Testbed, ...]
    max_samples: int
    eval_samples: int  # between two evaluations
    untested_samples: int  # evaluations start after these, long before the target
    quality_batch: int
    quality_steps: int
    pretrained: str = ""  # a name on Hugging Face
    seeds: int = 5  # and as many rounds of timing
    smoke: bool = False

    @property
    def title(self) -> str:
        return f"Training {self.model} to a test {self.metric} of {self.target}"

    @property
    def curves(self) -> dict[str, Curve]:
        return {side.curve.name: side.curve for testbed in self.testbeds for side in testbed.sides}

    def sides_of(self, curve: Curve) -> list[tuple[Testbed, Side]]:
        return [(testbed, side) for testbed in self.testbeds for side in testbed.sides if side.curve == curve]

    def step_limit(self, batch: int) -> int:
        return 3 if self.smoke else self.max_samples // batch

    def shortfall(self, point: dict[str, float]) -> float:
        """0 or less if an evaluation meets the target."""
        return self.target - point["accuracy"] if self.metric == "accuracy" else point["loss"] - self.target

    def as_smoke(self) -> "Study":
        """Returns a study with one batch, rate and seed, on the fewest hosts."""
        testbeds = tuple(
            replace(testbed, sides=tuple(replace(s, batches=(self.quality_batch,)) for s in testbed.sides))
            for testbed in self.testbeds
            if testbed.hosts == self.testbeds[0].hosts
        )
        return replace(self, testbeds=testbeds, quality_steps=2, seeds=1, smoke=True)
