"""Generates the tables of docs/performance.md from the published results."""

import re

from .program import ROOT
from .results import Results
from .sweep_table import sweep_table

RESULTS = ROOT / "bench/speed/results.json"
SWEEP_RESULTS = ROOT / "bench/speed/sweep.json"
PAGE = ROOT / "docs/performance.md"


def generate_page(page: str, results: Results, sweep: Results) -> str:
    tables = {"sweep": sweep_table(sweep), "without_amx": sweep_table(results)}
    return re.sub(
        r"(?s)(<!-- generated: (\w+) -->).*?(<!-- end -->)",
        lambda found: f"{found[1]}\n\n{tables[found[2]]}\n\n{found[3]}",
        page,
    )


def publish(results: Results, is_sweep: bool) -> None:
    results.save(SWEEP_RESULTS if is_sweep else RESULTS)
    PAGE.write_text(generate_page(PAGE.read_text(), Results.load(RESULTS), Results.load(SWEEP_RESULTS)))
