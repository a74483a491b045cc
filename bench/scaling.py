#!/usr/bin/env python3
"""Makes the tables of docs/scaling.md: what process 0 and the median process send, write and keep open.

Real processes train under torchrun on this host, with a fixed batch per replica. 1,024 are simulated.
Nothing is timed.
"""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from runner.command import Parser, run_main
from runner.pages import Sections, update
from runner.processes import RunError
from runner.program import ROOT, default_program
from runner.results import published_file, save_results
from runner.tables import Row, markdown

PAGE = ROOT / "docs/scaling.md"
RESULTS = published_file("scaling")
STEPS, REPLICA_BATCH, DEPTH, WIDTH = 8, 32, 8, 512
TIMEOUT_S = 900

LAYOUTS: dict[str, dict[str, Any]] = {
    # A bucket of six layers takes the backend's all-reduce. The rest is small enough for Millrace's ring.
    "data-parallel": {"plan": "data-parallel", "bucket_bytes": 6 * (WIDTH + 1) * WIDTH * 4},
    "zero-3": {"plan": "data-parallel", "shard": "zero-3"},
    "two-stages": {"plan": "equal-layers", "stages": 2, "microbatches": 2, "shard": "zero-1"},
}
SIMULATED_PLANS = {
    "auto": ["--planner=auto", "--schedule=1f1b"],
    "zero-3": ["--planner=data-parallel", "--schedule=1f1b", "--shard=zero-3", "--recompute=layer"],
}

Counts = dict[str, list[float]]  # by column, then by process


def train(layout: str) -> None:
    """The work of one process under torchrun."""
    import torch

    import millrace

    torch.manual_seed(0)
    replicas = int(os.environ["WORLD_SIZE"]) // LAYOUTS[layout].get("stages", 1)
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(DEPTH)))
    data = torch.utils.data.TensorDataset(*torch.randn(2, STEPS * REPLICA_BATCH * replicas, WIDTH))
    parallel = LAYOUTS[layout] | {"replicas": replicas, "threads": 1, "timeout_s": TIMEOUT_S}
    optimizer = torch.optim.AdamW(model.parameters())
    with millrace.Trainer(model, optimizer, loss=torch.nn.MSELoss(), parallel=parallel, run_dir="run") as run:
        run.fit(data, epochs=1, batch_size=REPLICA_BATCH * replicas)


def output_of(command: list[str], folder: Path) -> str:
    variables = {"MILLRACE_CACHE": str(folder / "cache"), "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    # timeout(1) sends SIGTERM first, on which torchrun ends its workers.
    limited = ["timeout", "--foreground", "--kill-after=60", str(TIMEOUT_S), *command]
    done = subprocess.run(
        limited, cwd=folder, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    if done.returncode != 0:
        raise RunError(
            f"{' '.join(command)} ended with status {done.returncode}:\n{done.stdout}{done.stderr}"
        )
    return done.stdout


def count_real(layout: str, processes: int, folder: Path) -> Counts:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    script = [str(Path(__file__).absolute()), f"--worker={layout}"]
    output_of([*torchrun, f"--nproc-per-node={processes}", *script], folder)
    counters = json.loads((folder / "run/counters.json").read_text())["processes"]
    return {
        "MB sent per step": [each["tensor_bytes_sent"] / STEPS / 1e6 for each in counters],
        "MB received per step": [each["tensor_bytes_received"] / STEPS / 1e6 for each in counters],
        "MB per checkpoint": [each["checkpoint_bytes_written"] / 1e6 for each in counters],
        "threads": [each["threads"] for each in counters],
        "sockets": [each["sockets"] for each in counters],
    }


def transfer_threads(actions: list[str]) -> int:
    """Of a rank under ZeRO: two for each pipeline peer, and one for each stage's collectives."""
    text = " ".join(actions)
    return 2 * len(set(re.findall(r"[<>](\d+)", text))) + len(set(re.findall(r"(\d+)REDUCE", text)))


def count_simulated(name: str, folder: Path) -> tuple[dict[str, str], Counts]:
    """The plan's description, and its counts."""
    program = default_program()
    profile = output_of([sys.executable, str(ROOT / "examples/llama_profile.py")], folder)
    (folder / "llama.json").write_text(profile)
    common = [f"--cluster={ROOT}/examples/1024_devices.toml", "--batch=1024", "--optimizer-buffers=2"]
    output_of([program, "plan", "llama.json", *common, *SIMULATED_PLANS[name], "-o", "plan.json"], folder)
    simulate = [program, "simulate", "plan.json", "--profile=llama.json", "--trace=trace.json", "--json"]
    result = json.loads(output_of([*simulate, *common], folder))
    plan, trace = (json.loads((folder / file).read_text()) for file in ("plan.json", "trace.json"))
    replicas = max(len(stage["ranks"]) for stage in plan["stages"])
    ranks = [rank["events"] for rank in trace["ranks"]]
    sent = [sum(e.get("bytes", 0) for e in events if "RECV" not in e["action"]) for events in ranks]
    description = {
        "plan": f"`{name}`",
        "stages x replicas": f"{len(plan['stages'])} x {replicas}, `{plan['shard']}`",
        "step": f"{result['step_s']:.1f} s",
        "peak memory": f"{max(rank['memory']['total_bytes'] for rank in result['ranks']) / 1e9:.1f} GB",
    }
    return description, {
        "GB sent per step": [each / trace["num_steps"] / 1e9 for each in sent],
        "transfer threads": [transfer_threads([event["action"] for event in events]) for events in ranks],
    }


def row(description: Row, counts: Counts) -> Row:
    return description | {
        name: f"{each[0]:.3g} / {statistics.median(each):.3g}" for name, each in counts.items()
    }


def sections(results: dict[str, Any]) -> Sections:
    return {name: markdown([row(*each) for each in rows]) for name, rows in results.items()}


def main() -> None:
    parser = Parser(__doc__)
    parser.add_argument("--processes", nargs="+", type=int, default=[4, 8, 16])
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    parser.add_argument("--publish", action="store_true", help="write the tables into docs/scaling.md")
    parser.add_argument("--worker", choices=LAYOUTS, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        train(args.worker)
        return
    if any(count < 2 or count % 2 for count in args.processes):
        parser.error("the numbers of processes must be even, and at least 2")
    with tempfile.TemporaryDirectory() as parent:

        def folder() -> Path:
            return Path(tempfile.mkdtemp(dir=parent))

        simulated = [count_simulated("auto", folder())]
        counted = [
            ({"layout": layout, "processes": str(count)}, count_real(layout, count, folder()))
            for layout in args.layouts
            for count in args.processes
        ]
    results = {"counted": counted, "simulated": simulated}
    print(*sections(results).values(), sep="\n\n")
    if args.publish:
        save_results(RESULTS, results, indent=None)
        update(PAGE, sections(results))


if __name__ == "__main__":
    run_main(main)
