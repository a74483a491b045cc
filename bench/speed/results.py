"""The raw results of against_pytorch.py, and the JSON file that keeps them between invocations."""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from .setups import SETUPS


@dataclass(frozen=True)
class Run:
    samples_per_s: float = 0
    steps: int = 0  # that were timed
    peak_bytes: int = 0
    first_loss_s: float = 0
    layout: str = ""  # of a Millrace run
    empty_cache: bool = False  # at the start of a Millrace run
    error: str = ""  # why the run failed
    process_peak_bytes: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class ModelCosts:
    parameters: int
    flops_per_sample: float
    cut: int  # the number of blocks in the first stage of PyTorch's pipeline


@dataclass
class Comparison:
    """Paired rounds of Millrace and one PyTorch set-up."""

    setup: str
    program: str
    settings: list[str]
    date: str
    millrace: list[Run] = field(default_factory=list)
    pytorch: list[Run] = field(default_factory=list)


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

    def fastest_setup(self, names: list[str]) -> str | None:
        return max(filter(self.screened_speed, names), key=self.screened_speed, default=None)

    def ddp_peak_bytes(self) -> int | None:
        """The lowest peak of any DDP run."""
        runs = [
            run for name, runs in self.screening.items() if SETUPS[name].strategy == "ddp" for run in runs
        ]
        return min((run.peak_bytes for run in runs if not run.error), default=None)


@dataclass
class Results:
    machine: str
    matmul_flops_per_s: list[float] = field(default_factory=list)  # one per invocation
    workloads: dict[str, WorkloadResults] = field(default_factory=dict)

    def save(self, path: Path) -> None:
        temporary = path.with_name(f".{path.name}")
        temporary.write_text(json.dumps(asdict(self), indent=1) + "\n")
        temporary.replace(path)

    @staticmethod
    def load(path: Path) -> "Results":
        fields = json.loads(path.read_text())
        workloads = {name: _workload_from(value) for name, value in fields["workloads"].items()}
        return Results(**fields | {"workloads": workloads})


def _runs_from(values: list[dict[str, Any]]) -> list[Run]:
    return [Run(**value) for value in values]


def _workload_from(fields: dict[str, Any]) -> WorkloadResults:
    return WorkloadResults(
        fields["definition"],
        fields["costs"] and ModelCosts(**fields["costs"]),
        fields["error"],
        {name: _runs_from(runs) for name, runs in fields["screening"].items()},
        {
            kind: Comparison(**value | {side: _runs_from(value[side]) for side in ("millrace", "pytorch")})
            for kind, value in fields["comparisons"].items()
        },
    )
