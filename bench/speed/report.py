"""Turns the raw results of against_pytorch.py into Markdown tables."""

import statistics
from collections.abc import Iterable, Iterator

from runner.tables import MISSING, Row, listing, span, spread, table
from runner.timing import Run

from .results import Comparison, Results, WorkloadResults
from .setups import SETUPS

SIDES = {"millrace": "Millrace", "parallelize": "parallelize"}


def speed(values: Iterable[float]) -> str:
    """The median, with at least three significant digits."""
    if not (ordered := sorted(values)):
        return MISSING
    median = statistics.median(ordered)
    return f"{median:,.{0 if median >= 100 else 1 if median >= 10 else 2}f}"


def succeeded(runs: list[Run]) -> list[Run]:
    return [run for run in runs if not run.error]


def speed_row(comparison: Comparison) -> Row:
    baseline = comparison.baseline()
    return {
        "Millrace": speed(run.samples_per_s for run in succeeded(comparison.millrace)),
        "PyTorch": speed(run.samples_per_s for run in succeeded(comparison.sides[baseline])),
        "ratio": spread(comparison.ratios("millrace"), ".2f"),
        "ratio of parallelize": spread(comparison.ratios("parallelize"), ".2f"),
        "pairs": str(max(len(comparison.ratios(side)) for side in SIDES)),
        "PyTorch's set-up": baseline,
    }


def layout_row(comparison: Comparison) -> Row:
    return {
        label: "; ".join(dict.fromkeys(run.layout for run in succeeded(comparison.sides[side]))) or MISSING
        for side, label in SIDES.items()
    }


def means(comparisons: list[Comparison]) -> Iterator[str]:
    for side, label in SIDES.items():
        if medians := [statistics.median(ratios) for each in comparisons if (ratios := each.ratios(side))]:
            mean = statistics.geometric_mean(medians)
            count = f"{len(medians)} of {len(comparisons)} workloads"
            yield f"{label}: {mean:.2f} ({span(medians)}), {count}"


def limit_row(workload: WorkloadResults, flops_per_s: float) -> Row:
    assert workload.costs is not None
    best, limit = workload.comparisons["best"], flops_per_s / workload.costs.flops_per_sample
    return {
        "GFLOP per sample": f"{workload.costs.flops_per_sample / 1e9:.3g}",
        "limit": speed([limit]),
        "Millrace's share": spread((run.samples_per_s / limit for run in succeeded(best.millrace)), ".0%"),
        "PyTorch's share": spread(
            (run.samples_per_s / limit for run in succeeded(best.sides[best.baseline()])), ".0%"
        ),
    }


def memory_row(workload: WorkloadResults) -> Row:
    eager, ddp = map(workload.leanest_eager_run, ["threads", "ddp"])

    def cell(runs: list[Run], key: str) -> str:
        peak, base = max((getattr(run, key) for run in runs), default=0), getattr(eager, key, 0)
        return f"{peak / 1e6:,.0f}" + (f" ({peak / base:.2f})" if base else "") if peak else MISSING

    row = {
        "eager": f"{eager.peak_bytes / 1e6:,.0f}" if eager else MISSING,
        "DDP": cell([ddp] if ddp else [], "peak_bytes"),
    }
    for side, label in SIDES.items():
        runs = workload.comparisons["best"].sides[side]
        row[f"{label}, training"] = cell(runs, "training_peak_bytes")
        row[f"{label}, overall"] = cell(runs, "peak_bytes")
    return row


def first_loss_row(comparison: Comparison) -> Row:
    row = {}
    for side, label in SIDES.items():
        runs = [run for run in comparison.sides[side] if run.first_loss_s]
        row[f"{label}, empty cache"] = spread((run.first_loss_s for run in runs if run.empty_cache), ".1f")
        row[f"{label}, warm"] = spread((run.first_loss_s for run in runs if not run.empty_cache), ".1f")
    return row


def screening_rows(workloads: dict[str, WorkloadResults]) -> dict[str, Row]:
    def cell(workload: WorkloadResults, setup: str) -> str:
        if setup not in workload.screening:
            return MISSING
        return speed([workload.screened_speed(setup)]) if workload.screened_speed(setup) else "failed"

    used = [setup for setup in SETUPS if any(setup in each.screening for each in workloads.values())]
    return {setup: {name: cell(each, setup) for name, each in workloads.items()} for setup in used}


def failures(name: str, workload: WorkloadResults) -> Iterator[str]:
    if workload.error:
        yield f"{name}: {workload.error}"
    groups = {f"screening of {setup}": runs for setup, runs in workload.screening.items()}
    for kind, comparison in workload.comparisons.items():
        groups |= {f"{kind}, {SIDES.get(side, side)}": runs for side, runs in comparison.sides.items()}
    for label, runs in groups.items():
        yield from dict.fromkeys(f"{name}, {label}: {run.error}" for run in runs if run.error)


def sources(workloads: dict[str, WorkloadResults]) -> Iterator[str]:
    """Tells apart the rounds of different invocations."""
    groups: dict[str, list[str]] = {}
    for name, workload in workloads.items():
        for each in workload.comparisons.values():
            groups.setdefault(f"{each.date}, {' '.join([each.program, *each.settings])}", []).append(name)
    return (f"{source}: {', '.join(names)}" for source, names in groups.items())


def render(results: Results, names: list[str]) -> str:
    workloads = {name: results.workloads[name] for name in names if name in results.workloads}
    compared = {name: each for name, each in workloads.items() if "best" in each.comparisons}
    best = {name: each.comparisons["best"] for name, each in compared.items()}
    pipelines = {
        n: each.comparisons["pipeline"] for n, each in workloads.items() if "pipeline" in each.comparisons
    }
    rate = max(results.matmul_flops_per_s, default=0)
    sections = [
        f"{results.machine}. Medians, with ranges in parentheses.",
        table("Screening of PyTorch (samples/s; -: not run)", screening_rows(workloads), "set-up"),
        table("Against the best PyTorch (samples/s)", {name: speed_row(each) for name, each in best.items()}),
        listing("Geometric mean and range of the ratios", means(list(best.values()))),
        table("Layouts", {name: layout_row(each) for name, each in best.items()}),
        table(
            f"The limit at {rate / 1e9:.0f} GFLOP/s (samples/s)",
            {name: limit_row(each, rate) for name, each in compared.items()},
        ),
        table(
            "Two-stage 1f1b against torch.distributed.pipelining (samples/s)",
            {name: speed_row(each) for name, each in pipelines.items()},
        ),
        table(
            "Peak resident memory (MB, and over one eager process)",
            {n: memory_row(w) for n, w in compared.items()},
        ),
        table("Millrace's time to the first loss (s)", {n: first_loss_row(c) for n, c in best.items()}),
        listing("Millrace's runs", sources(workloads)),
        listing("Failed", (line for name, each in workloads.items() for line in failures(name, each))),
    ]
    return "\n\n".join(filter(None, sections))
