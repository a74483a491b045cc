#!/usr/bin/env python3
"""Writes every published figure into the README and the manual, from the committed raw results."""

import statistics
from pathlib import Path

import every_host
import llama_link
import lossy_codecs
import predictions
import recipes
import scaling
import summaries
import whole_runs
from experiments.harness import page as papers
from hosts.settings import SETTINGS, USUAL_RATE
from runner.command import Parser, run_main
from runner.pages import Sections, update
from runner.pairs import speedup
from runner.program import ROOT
from runner.results import raw_results
from runner.tables import span
from speed import page as against_pytorch
from speed.results import Results
from speed.sweep_table import figures_of
from until import published as time_to_accuracy


def over_ddp() -> str:
    """The range of all settings in which DDP competes on the usual link."""
    medians = [
        speedup(sides["Millrace"]["step_s"], sides["DDP"]["step_s"])
        for name, found in raw_results("every_host").items()
        if "DDP" in (sides := found["sides"]) and SETTINGS[name].rate == USUAL_RATE
    ]
    return span(medians, ".1f", "x")


def over_pytorch() -> str:
    figures = list(map(figures_of, Results.load(against_pytorch.RESULTS["one_core"]).workloads.values()))
    medians = [statistics.median(each.ratios) for each in figures]
    return (
        f"the median of {len(medians)} models trains {statistics.median(medians):.1f}x as fast as PyTorch "
        f"({span(medians)}). `torch.compile` competed on "
        f"{sum(each.has_compiled_rival for each in figures)} of them"
    )


def sections() -> dict[Path, Sections]:
    docs = ROOT / "docs"
    return {
        ROOT / "README.md": {
            "quickstart_time": summaries.quickstart_time(),
            "over_ddp": over_ddp(),
            "over_pytorch": over_pytorch(),
            "memory_limit": summaries.memory_limit(),
            **papers.readme_sections(papers.load_published()),
        },
        docs / "install.md": {"quickstart_run": summaries.quickstart_run()},
        docs / "performance.md": {
            **against_pytorch.sections(),
            "recipes": recipes.BENCHMARK.table(raw_results("recipes")),
            "start_up": summaries.start_up(),
            "every_host": every_host.BENCHMARK.table(raw_results("every_host")),
            "whole_runs": whole_runs.BENCHMARK.table(raw_results("whole_runs")),
            "predictions": predictions.BENCHMARK.section(raw_results("predictions")),
            "sealing": summaries.sealing(),
            "inexact_training": summaries.inexact_training(),
            "larger_than_memory": summaries.larger_than_memory(),
            "planned_memory": summaries.planned_memory(),
            "product_kernels": summaries.product_kernels(),
        },
        docs / "benchmarks.md": {"emulated_schedules": summaries.emulated_schedules()},
        docs / "papers.md": papers.page_sections(papers.load_published()),
        docs / "scaling.md": {
            "link": llama_link.render(raw_results("speed/link_results")),
            **scaling.sections(raw_results("scaling")),
        },
        docs / "splitting.md": {"long_sequence": summaries.long_sequence()},
        docs / "frozen-weights.md": {
            "quantized_loss": summaries.quantized_loss(),
            "integer_products": summaries.integer_products(),
        },
        docs / "methods/compression.md": {"codecs": lossy_codecs.render(raw_results("lossy_codecs"))},
        time_to_accuracy.PAGE: time_to_accuracy.sections(),
    }


def main() -> None:
    Parser(__doc__).parse_args()
    for page, texts in sections().items():
        update(page, texts)


if __name__ == "__main__":
    run_main(main)
