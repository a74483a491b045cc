"""The description of an experiment, and its result."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from .context import Context


@dataclass(frozen=True)
class Outcome:
    figure: str  # ours, with its baseline: "1.31x the throughput of gpipe"
    setting: str  # the model, devices and sizes of this run, which depend on Context.short


@dataclass(frozen=True)
class Experiment:
    paper: str  # its short name in docs/methods.md
    claim: str  # the paper's figure, with its baseline and hardware
    # measured: real computation. emulated: the real runtime waits for profiled times. simulated: a model.
    kind: Literal["measured", "emulated", "simulated"]
    differences: str  # between the paper's setting and ours; never a result, which only `run` can give
    run: Callable[[Context], Outcome]  # raises if it has no figure; a figure below the paper's is no error
    confirmed: bool = True  # False if the claim could not be checked against the paper or its code

    @property
    def marked_claim(self) -> str:
        return self.claim if self.confirmed else f"{self.claim} (unconfirmed)"
