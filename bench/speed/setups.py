"""The ways in which PyTorch trains a workload."""

from dataclasses import dataclass
from itertools import product

from .workloads import Workload


@dataclass(frozen=True)
class Setup:
    strategy: str  # "threads", "ddp" or "pipeline"
    channels_last: bool
    compiled: bool

    @property
    def name(self) -> str:
        return self.strategy + "+channels-last" * self.channels_last + "+compile" * self.compiled

    def applies_to(self, workload: Workload, cores: int) -> bool:
        if self.strategy != "threads" and cores == 1:
            return False
        if self.strategy == "pipeline" and not workload.has_pipeline:
            return False
        if self.strategy == "ddp" and workload.batch == 1:
            return False
        return workload.has_convolutions or not self.channels_last


# Eager set-ups come first, because their results decide which are compiled.
SETUPS = {
    setup.name: setup
    for compiled, strategy, channels_last in product(
        [False, True], ["threads", "ddp", "pipeline"], [False, True]
    )
    for setup in [Setup(strategy, channels_last, compiled)]
}
