"""Turns the raw results of the smaller benchmarks into the sentences and tables of the manual."""

import statistics
from collections.abc import Mapping
from typing import Any

from runner.pairs import paired_ratios
from runner.results import raw_results
from runner.tables import span, spread, table
from speed.workloads import WORKLOADS


def start_up() -> str:
    rows = raw_results("start_up")["workloads"]

    def wait_s(row: Mapping[str, list[float]], side: str) -> float:
        return statistics.median(own - base for own, base in zip(row[side], row["pytorch_s"], strict=True))

    def cells(side: str) -> dict[str, str]:
        waits = [wait_s(row, side) for name, row in rows.items() if name in WORKLOADS]
        seconds = {"Median": statistics.median(waits), "Most": max(waits)}
        seconds |= {f"{count} layers": wait_s(rows[f"lora-{count}"], side) for count in (4, 32)}
        return {column: f"{each:.1f}" for column, each in seconds.items()}

    runs = {"First run": cells("first_run_s"), "Second run": cells("second_run_s")}
    return table("", runs, "Seconds beyond PyTorch's first three steps", pad=False)


def quickstart_time() -> str:
    """The time of the first commit that was measured. Any others are its baselines."""
    return f"{raw_results('cold_start')['quickstart']['runs'][0]['seconds'] / 60:.0f} minutes"


def quickstart_run() -> str:
    machine = raw_results("cold_start")["quickstart"]["machine"]
    return f"With Debian's packages installed, one run in a fresh clone took {quickstart_time()} on {machine}"


def planned_memory() -> str:
    ratios = [row["planned_bytes"] / row["peak_bytes"] for row in raw_results("planned_memory")]
    return span(ratios, unit="x")


def inexact_training() -> str:
    found = raw_results("inexact_training")
    loss = {name: statistics.mean(seeds) for name, seeds in found["test_loss"].items()}
    return (
        f"After {found['steps']} steps of LoRA on distilgpt2, the delay raises the test loss by "
        f"{loss['delay'] - loss['exact']:.3f} and `quantize4` by {loss['quantize4'] - loss['exact']:.3f}, as "
        f"means of {len(found['test_loss']['exact'])} seeds"
    )


def product_kernels() -> str:
    rows = {
        f"`{model}`": {
            f"Over `{kernel}`": spread(paired_ratios(seconds["chosen"], seconds[kernel]), ".2f")
            for kernel in ("library", "vector")
        }
        for model, seconds in raw_results("product_kernels")["step_s"].items()
    }
    return table("", rows, "Model", pad=False)


def sealing() -> str:
    return f"{statistics.median(raw_results('sealing')['ns_per_byte']):.1f} ns"


def long_sequence() -> str:
    found = raw_results("long_sequence")
    speed, growth = found["speed"], found["memory"]["step_bytes"]
    one, two = (
        [step["seconds"] for step in speed["steps"][side][speed["warm_up_steps"] :]]
        for side in ("one", "two")
    )
    rows = {
        f"speed of two processes, {len(one)} pairs of steps": spread(paired_ratios(two, one), ".2f"),
        "growth of resident memory in a step, in the fullest of four processes": (
            f"{max(growth['4']) / growth['1'][0]:.2f}"
        ),
    }
    return table("", {name: {"over one process": text} for name, text in rows.items()}, "measure", pad=False)


def integer_products() -> str:
    found, columns = raw_results("integer_products"), {"float32 products": "auto", "`int8`": "int8"}
    rows = {
        "Llama-3.2-1B's shape, 512 tokens: seconds per step, five pairs": {
            column: f"{statistics.median(found['speed']['step_s'][name]):.1f}"
            for column, name in columns.items()
        },
        "SmolLM2-135M-Instruct: test loss after 200 steps, one run": {
            column: f"{found[f'loss, {name}, seed 0']['test_loss']['after']:.3f}"
            for column, name in columns.items()
        },
    }
    return table("", rows, "LoRA on NF4 weights, two Xeon cores with AMX", pad=False)


def quantized_loss() -> str:
    loss = raw_results("frozen_weights")["loss"]
    return (
        f"{loss['bfloat16']:.3f} unquantized, {loss['int8']:.3f} with `int8` and {loss['nf4']:.3f} with `nf4`"
    )


def memory_limit() -> str:
    return f"{raw_results('larger_than_memory')['limit_gb']:g} GB"


def larger_than_memory() -> str:
    found = raw_results("larger_than_memory")
    return f"Under a limit of {memory_limit()}, the peak is {max(found['peak_gb']):.2f} GB"


def emulated_schedules() -> str:
    return schedule_table(raw_results("emulated_schedules"))


def schedule_table(schedules: Mapping[str, Any]) -> str:
    rows = {
        f"`{name}`": {
            "Emulated, ms per step": spread((1e3 * each for each in found["step_s"]), ".1f"),
            "Predicted": f"{1e3 * found['predicted_step_s']:.1f}",
        }
        for name, found in schedules.items()
    }
    return table("", rows, "Schedule", pad=False)
