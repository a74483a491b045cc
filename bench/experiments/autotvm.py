"""AutoTVM: training with tuned kernel schedules, against the library's kernels and the untuned ones."""

import json
from functools import partial

from speed.timing import alternate

from .harness import Context, Criterion, Experiment, Outcome, Paired, Tables


def run(context: Context) -> Outcome:
    trials, steps = context.size(full=(48, 60), short=(16, 4))
    tables: Tables = {
        "model": {"name": "mlp", "depth": 1} if context.short else {"name": "lenet"},
        "data": {"name": "synthetic", "samples": 24 * steps, "test_samples": 24},
        "parallel": {"workers": 1, "threads": 1},
        "train": {"batch": 24},
    }
    tuned = context.scratch / "tuned.json"
    tasks = context.json("tune", context.write("run.json", tables), f"--trials={trials}", "-o", tuned)[
        "tasks"
    ]
    plan = json.loads(tuned.read_text())
    plan.pop("kernels", None)  # a plan file without schedules runs the defaults
    untuned = context.write("untuned.json", plan)
    train = partial(context.train, tables)
    runs = alternate(
        {
            "tuned": partial(train, {"parallel.plan": tuned}),
            "untuned": partial(train, {"parallel.plan": untuned}),
            "libtorch": partial(train, {"parallel.plan": untuned, "train.kernels": "libtorch"}),
        },
        context.rounds,
    )
    library, default = (Paired(runs["tuned"], runs[name]) for name in ("libtorch", "untuned"))
    improved = sum(task["used"] for task in tasks)
    return Outcome(
        figure=f"{library.speedup()} the throughput of libtorch's kernels, and {default.speedup()} that of "
        f"Millrace's untuned ones; {improved} of {len(tasks)} tasks improved",
        setting=f"training {tables['model']['name']}, {trials} trials per task, one thread, no momentum",
        gains=library.ratios(),
        condition_met=improved > 0 and min(default.ratios()) > 1,
    )


EXPERIMENT = Experiment(
    paper="AutoTVM",
    claim="1.2x to 3.8x the end-to-end inference speed of frameworks that use vendor libraries",
    kind="real",
    pytorch="yes",
    criterion=Criterion(
        "throughput over libtorch", paper=1.2, condition="faster than untuned in every round"
    ),
    differences="The paper generates code and fuses operators. We tune precompiled CPU kernels.",
    run=run,
    confirmed=False,
    chosen_after="LeNet, after an MLP gained nothing",
)
