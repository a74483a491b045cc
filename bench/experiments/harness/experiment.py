"""The description of an experiment, and its result."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from .context import Context
from .verdict import Criterion, Verdict


@dataclass(frozen=True)
class Outcome:
    figure: str  # ours, with its baseline: "1.31x the throughput of gpipe"
    setting: str  # the model, devices and sizes of this run, which depend on Context.short
    gains: Sequence[float]  # the criterion's ratio, per round or seed; 0 if the method missed its target
    condition_met: bool | None = None  # None if the criterion has no condition


@dataclass(frozen=True)
class Experiment:
    paper: str  # its short name in docs/methods.md
    claim: str  # the paper's figure, with its baseline and hardware
    # The source of the gains. real: real computation and links. emulated: the real runtime sleeps to imitate
    # devices or links. simulated: a model, whose gains must be the same on every machine.
    kind: Literal["real", "emulated", "simulated"]
    criterion: Criterion
    differences: str  # between the paper's setting and ours; never a result, which only `run` can give
    run: Callable[[Context], Outcome]  # raises if it has no figure; a figure below the paper's is no error
    confirmed: bool = True  # False if the claim could not be checked against the paper or its code
    chosen_after: str = ""  # the settings that were chosen after seeing results: "three epochs, not one"
    # Why the gain's baseline is the best alternative in the paper's setting. No row is reproduced without it.
    sound_baseline: str = ""
    variant: str = ""  # how the runs behind the gains or the condition change the paper's method
    two_models: bool = False  # True if the gains come from one model, and the condition from another

    def judge(self, gains: Sequence[float], condition_met: bool | None) -> Verdict:
        if not self.criterion.shows_gain(gains, condition_met):
            return "not reproduced"
        if self.kind != "real":
            return "simulated only"
        if self.variant:
            return "variant only"
        if self.two_models:
            return "speed only"
        if self.sound_baseline and self.criterion.matches_paper(gains):
            return "reproduced"
        return "same direction"

    @property
    def marked_claim(self) -> str:
        return self.claim if self.confirmed else f"{self.claim} (unconfirmed)"
