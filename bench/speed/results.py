"""The raw results of against_pytorch.py, and the JSON file that keeps them between invocations."""

import json
import re
import statistics
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from runner.results import write_whole
from runner.timing import Run

from .setups import SETUPS

_SIDES = ("millrace", "pytorch", "second", "parallelize")


@dataclass(frozen=True)
class ModelCosts:
    parameters: int
    flops_per_sample: float
    cut: int  # the number of blocks in the first stage of PyTorch's pipeline


@dataclass
class Comparison:
    """Paired rounds of Millrace and PyTorch's two fastest set-ups. A side has every round or none."""

    setup: str
    program: str
    settings: list[str]
    date: str
    millrace: list[Run] = field(default_factory=list)
    pytorch: list[Run] = field(default_factory=list)
    second_setup: str = ""
    second: list[Run] = field(default_factory=list)
    parallelize: list[Run] = field(default_factory=list)

    @property
    def sides(self) -> dict[str, list[Run]]:
        """In the order of a round, which puts the likely baseline between Millrace's sides."""
        sides = {"millrace": self.millrace, self.setup: self.pytorch, "parallelize": self.parallelize}
        return sides | ({self.second_setup: self.second} if self.second_setup else {})

    def baseline(self) -> str:
        """The set-up with the higher median in the rounds."""

        def median(runs: list[Run]) -> float:
            return statistics.median([run.samples_per_s for run in runs if not run.error] or [0])

        return self.second_setup if median(self.second) > median(self.pytorch) else self.setup

    def ratios(self, side: str) -> list[float]:
        pairs = zip(self.sides[side], self.sides[self.baseline()], strict=False)
        return [a.samples_per_s / b.samples_per_s for a, b in pairs if not a.error and not b.error]


@dataclass
class WorkloadResults:
    definition: dict[str, Any]  # results are reused only for the same one
    costs: ModelCosts | None = None
    error: str = ""  # why there are no costs
    screening: dict[str, list[Run]] = field(default_factory=dict)  # by set-up
    comparisons: dict[str, Comparison] = field(default_factory=dict)  # "best" and "pipeline"

    def screened_speed(self, setup: str) -> float:
        """Of the fastest run, because a disturbance only slows a run. 0 if none succeeded."""
        return max((run.samples_per_s for run in self.screening.get(setup, [])), default=0)

    def fastest_setups(self, names: list[str], count: int = 2) -> list[str]:
        """At most ``count``, the fastest first."""
        return sorted(filter(self.screened_speed, names), key=self.screened_speed, reverse=True)[:count]

    def leanest_eager_run(self, strategy: str) -> Run | None:
        names = [name for name, setup in SETUPS.items() if setup.strategy == strategy and not setup.compiled]
        runs = [run for name in names for run in self.screening.get(name, []) if not run.error]
        return min(runs, key=lambda run: run.peak_bytes, default=None)


@dataclass
class Results:
    machine: str
    matmul_flops_per_s: list[float] = field(default_factory=list)  # one per invocation
    workloads: dict[str, WorkloadResults] = field(default_factory=dict)

    def save(self, path: Path) -> None:
        """With one line per run."""
        write_whole(path, _compact(asdict(self)) + "\n")

    @staticmethod
    def load(path: Path) -> "Results":
        fields = json.loads(path.read_text())
        workloads = {name: _workload_from(value) for name, value in fields["workloads"].items()}
        return Results(**fields | {"workloads": workloads})


def without_folders(text: str) -> str:
    """Shortens absolute paths to file names, so that results can be published."""
    return re.sub(r"(?<![\w/.:])/(?:[^\s/]+/)+", "", text)


def _compact(value: Any, indent: str = "\n") -> str:
    line, inner = json.dumps(value, separators=(",", ":")), indent + " "
    if isinstance(value, dict) and "[{" in line:
        items = (f"{inner}{json.dumps(key)}:{_compact(item, inner)}" for key, item in value.items())
        return "{" + ",".join(items) + "}"
    if isinstance(value, list) and len(value) > 1 and "[{" in line:
        return "[" + ",".join(inner + _compact(item, inner) for item in value) + "]"
    return line


def _runs_from(values: list[dict[str, Any]]) -> list[Run]:
    return [Run(**value) for value in values]


def _workload_from(fields: dict[str, Any]) -> WorkloadResults:
    return WorkloadResults(
        fields["definition"],
        fields["costs"] and ModelCosts(**fields["costs"]),
        fields["error"],
        {name: _runs_from(runs) for name, runs in fields["screening"].items()},
        {
            kind: Comparison(**value | {side: _runs_from(value[side]) for side in _SIDES if side in value})
            for kind, value in fields["comparisons"].items()
        },
    )
