#!/usr/bin/env python3
"""Times training steps with the chosen matrix kernels, against each fixed choice.

Each side is a process on the same core. They take turns, one step at a time, and count their CPU time.
"""

import contextlib
import json
import os
import tempfile
from functools import partial
from pathlib import Path

from runner.command import Parser, run_main
from runner.hosts import local_job
from runner.pairs import alternate, paired_ratios
from runner.resident import ResidentJob
from runner.results import save_results
from runner.tables import spread

SIZES = {"vocab_size": 8000, "hidden_size": 512, "intermediate_size": 1536, "num_hidden_layers": 3}
SIZES |= {"num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 64}
EXPERTS = {"num_experts": 16, "num_experts_per_tok": 4, "moe_intermediate_size": 256}
MODELS = {"qwen3": (SIZES, (1, 1024)), "qwen3_moe": (SIZES | EXPERTS, (4, 128))}  # with the batch's shape
CHOSEN = "chosen"
WARM_UP_STEPS = 3


def step_s(job: ResidentJob) -> float:
    return float(job.ask(None)[0]["seconds"])


def time_sides(name: str, sides: list[str], rounds: int, cache: Path) -> dict[str, list[float]]:
    (sizes, shape), turns = MODELS[name], {}
    with contextlib.ExitStack() as stack:
        for side in sides:
            variables = {"MILLRACE_CACHE": str(cache), "MILLRACE_PRODUCTS": "" if side == CHOSEN else side}
            job = stack.enter_context(local_job(cache, variables))
            job.ask({"script": "products", "model": name, "sizes": sizes, "batch_shape": shape})  # one step
            turns[side] = partial(step_s, job)
        alternate(turns, WARM_UP_STEPS - 1)
        return alternate(turns, rounds)


def main() -> None:
    parser = Parser(__doc__)
    parser.add_count("--rounds", 15)
    parser.add_argument("--against", nargs="+", default=["vector", "library"], help="also: amx")
    parser.add_json()
    options = parser.parse_args()
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    with tempfile.TemporaryDirectory() as cache:
        sides = [CHOSEN, *options.against]
        steps = {name: time_sides(name, sides, options.rounds, Path(cache)) for name in MODELS}
        choices = [json.loads(file.read_text()) for file in Path(cache).glob("products-*.json")]
    for name, seconds in steps.items():
        for side in options.against:
            print(f"{name} over {side}: {spread(paired_ratios(seconds[CHOSEN], seconds[side]), '.2f')}")
    save_results(options.json, {"choices": choices, "step_s": steps})


if __name__ == "__main__":
    run_main(main)
