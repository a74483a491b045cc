"""Keeps the published comparisons with PyTorch, and generates their tables in docs/performance.md."""

from pathlib import Path

from runner.pages import Sections, update
from runner.program import ROOT

from .results import Results
from .sweep_table import sweep_table

PAGE = ROOT / "docs/performance.md"
RESULTS = {  # by section
    "one_core": ROOT / "bench/speed/one_core.json",
    "two_cores": ROOT / "bench/speed/results.json",
    "sweep": ROOT / "bench/speed/sweep.json",
}


def sections() -> Sections:
    """Of the sweep with AMX, the page has only the sentences above its table."""
    tables = {name: sweep_table(Results.load(file)) for name, file in RESULTS.items()}
    return tables | {"sweep": tables["sweep"].partition("\n\n")[0] + "\n"}


def file_for(cores: int, is_sweep: bool) -> Path:
    return RESULTS["one_core" if cores == 1 else "sweep" if is_sweep else "two_cores"]


def store(results: Results, file: Path) -> None:
    """Keeps the file's other workloads, if they are from the same machine."""
    if file.exists() and (stored := Results.load(file)).machine == results.machine:
        rates = list(dict.fromkeys(stored.matmul_flops_per_s + results.matmul_flops_per_s))
        results = Results(results.machine, rates, stored.workloads | results.workloads)
    results.save(file)


def publish(results: Results, file: Path) -> None:
    store(results, file)
    update(PAGE, sections())
