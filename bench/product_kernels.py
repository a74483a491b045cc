#!/usr/bin/env python3
"""Times training steps with the chosen matrix kernels, against each fixed choice.

Each side is a process on the same core. They take turns, one step at a time, and count their CPU time.
"""

import argparse
import json
import multiprocessing
import os
import tempfile
import time
from multiprocessing.connection import Connection
from pathlib import Path

from speed.report import paired_ratios, spread

SIZES = {"vocab_size": 8000, "hidden_size": 512, "intermediate_size": 1536, "num_hidden_layers": 3}
SIZES |= {"num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 64}
EXPERTS = {"num_experts": 16, "num_experts_per_tok": 4, "moe_intermediate_size": 256}
MODELS = {"qwen3": (SIZES, (1, 1024)), "qwen3_moe": (SIZES | EXPERTS, (4, 128))}  # with the batch's shape
CHOSEN = "chosen"
WARM_UP_STEPS = 3


def serve_steps(name: str, side: str, pipe: Connection) -> None:
    os.environ["MILLRACE_PRODUCTS"] = "" if side == CHOSEN else side
    import torch
    import transformers

    import millrace

    torch.manual_seed(0)
    sizes, shape = MODELS[name]
    config = transformers.AutoConfig.for_model(name, **sizes)
    model = transformers.AutoModelForCausalLM.from_config(config)  # type: ignore[no-untyped-call]
    layout = {"workers": 1, "microbatches": 1}
    millrace.parallelize(model, parallel=layout, train={"fallback": "error"}, verbose=False)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
    while pipe.recv():
        tokens, start = torch.randint(sizes["vocab_size"], shape), time.process_time()
        model(tokens, labels=tokens, use_cache=False).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        pipe.send(time.process_time() - start)


def time_sides(name: str, sides: list[str], rounds: int) -> dict[str, list[float]]:
    context, pipes = multiprocessing.get_context("spawn"), {}
    for side in sides:
        pipes[side], theirs = context.Pipe()
        context.Process(target=serve_steps, args=(name, side, theirs), daemon=True).start()
        theirs.close()
    seconds: dict[str, list[float]] = {side: [] for side in sides}
    for _ in range(WARM_UP_STEPS + rounds):
        for side, pipe in pipes.items():
            pipe.send(True)
            seconds[side].append(pipe.recv())
    for pipe in pipes.values():
        pipe.send(False)
    return {side: each[WARM_UP_STEPS:] for side, each in seconds.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--against", nargs="+", default=["vector", "library"], help="also: amx")
    parser.add_argument("--out", type=Path, help="a file for the raw results")
    options = parser.parse_args()
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    with tempfile.TemporaryDirectory() as cache:
        os.environ.update(MILLRACE_CACHE=cache, OMP_NUM_THREADS="1")
        steps = {name: time_sides(name, [CHOSEN, *options.against], options.rounds) for name in MODELS}
        choices = [json.loads(file.read_text()) for file in Path(cache).glob("products-*.json")]
    for name, seconds in steps.items():
        for side in options.against:
            print(f"{name} over {side}: {spread(paired_ratios(seconds[CHOSEN], seconds[side]), '.2f')}")
    if options.out:
        options.out.write_text(json.dumps({"choices": choices, "step_s": steps}, indent=1) + "\n")


if __name__ == "__main__":
    main()
