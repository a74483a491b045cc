"""The sweep's table in docs/performance.md: the one line's speed, memory and start-up, and predictions."""

import statistics
from dataclasses import dataclass

from runner.tables import MISSING, Row, span, spread, table

from .results import Results, WorkloadResults
from .setups import SETUPS
from .workloads import SWEEP, WORKLOADS


@dataclass(frozen=True)
class SweepFigures:
    baseline: str
    has_compiled_rival: bool
    ratios: list[float]
    memory: float  # over one eager process
    first_loss_s: float
    second_loss_s: float
    prediction_error: float | None  # of Trainer's step, over its prediction

    def row(self, shows_prediction: bool) -> Row:
        row = {
            "Against": self.baseline + " \\*" * self.has_compiled_rival,
            "Speedup": spread(self.ratios, ".2f"),
            "Memory": f"{self.memory:.2f}",
            "First and second loss, s": f"{self.first_loss_s:.1f}, {self.second_loss_s:.1f}",
        }
        if shows_prediction:
            error = self.prediction_error
            row["Step over prediction"] = MISSING if error is None else f"{error:+.0%}"
        return row


def figures_of(workload: WorkloadResults) -> SweepFigures:
    comparison, eager = workload.comparisons["best"], workload.leanest_eager_run("threads")
    assert eager is not None
    errors = [
        workload.definition["batch"] / run.samples_per_s / run.predicted_step_s - 1
        for run in comparison.millrace
    ]
    return SweepFigures(
        comparison.baseline(),
        any(SETUPS[name].compiled and workload.screened_speed(name) for name in workload.screening),
        comparison.ratios("parallelize"),
        max(run.training_peak_bytes for run in comparison.parallelize) / eager.training_peak_bytes,
        comparison.parallelize[0].first_loss_s,
        comparison.parallelize[0].second_loss_s,
        statistics.median(errors) if errors else None,
    )


def summary(kind: str, figures: list[SweepFigures]) -> str:
    medians = [statistics.median(each.ratios) for each in figures]
    return (
        f"The {len(medians)} float32 models with {kind} batches have a geometric mean of "
        f"{statistics.geometric_mean(medians):.2f}, and a median of "
        f"{statistics.median(medians):.2f} ({span(medians)})."
    )


def sweep_table(results: Results) -> str:
    figures = {name: figures_of(results.workloads[name]) for name in WORKLOADS if name in results.workloads}
    swept = {name: each for name, each in figures.items() if name in SWEEP}
    if not swept:
        return "Not measured."
    kinds = {name: "padded" if WORKLOADS[name].lengths else "dense" for name in figures}
    lines = [
        summary(kind, [each for name, each in swept.items() if kinds[name] == kind])
        for kind in sorted({kinds[name] for name in swept})
    ]
    if errors := [each.prediction_error for each in swept.values() if each.prediction_error is not None]:
        lines.append(
            f"Predictions are off by a median of {statistics.median(map(abs, errors)):.0%}, "
            f"and {sum(error > 0 for error in errors)} of {len(errors)} are too low."
        )
    rows = {
        f"`{name}`{', padded' * (kinds[name] == 'padded')}": each.row(bool(errors))
        for name, each in figures.items()
    }
    return table("\n".join(lines), rows, "Workload", pad=False)
