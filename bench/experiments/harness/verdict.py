"""The rule that turns an experiment's gains into a verdict. It is the same for all papers."""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from runner.processes import RunError

# docs/papers.md defines these.
Verdict = Literal[
    "reproduced", "same direction", "speed only", "variant only", "simulated only", "not reproduced"
]
LEAST_GAIN = 1.02
SHARE_OF_PAPER = 0.8  # of the paper's improvement, which is its gain minus 1


@dataclass(frozen=True)
class Criterion:
    """What the figures of a row must show. Commit it before the run."""

    gain: str  # a ratio that is above 1 if the method wins: "throughput over gpipe"
    # The paper's value of it: its mean, else the low end of its range, else its best. None if it has none.
    paper: float | None
    condition: str = ""  # what must also hold: "accuracy within 2 points"

    def shows_gain(self, gains: Sequence[float], condition_met: bool | None) -> bool:
        if not gains or not all(math.isfinite(gain) and gain >= 0 for gain in gains):
            raise RunError(f"expected finite, non-negative gains, but got {list(gains)}")
        if bool(self.condition) != (condition_met is not None):
            raise RunError("an outcome must set condition_met if and only if its criterion has a condition")
        if self.condition and not condition_met:
            return False
        return min(gains) > 1 and statistics.median(gains) >= LEAST_GAIN

    def matches_paper(self, gains: Sequence[float]) -> bool:
        return self.paper is not None and statistics.median(gains) >= 1 + SHARE_OF_PAPER * (self.paper - 1)

    def __str__(self) -> str:
        paper = "" if self.paper is None else f" (paper: {self.paper:.3g}x)"
        return self.gain + paper + (f"; condition: {self.condition}" if self.condition else "")
