"""Scaling Studies: the step time of ZeRO stages 2 and 3 as hosts are added."""

from .harness import Context, Criterion, Experiment, Outcome
from .harness.data_parallel import gpt, mean_step_s

MBIT = 400


def run(context: Context) -> Outcome:
    figures, gains = [], []
    for hosts in context.size(full=[2, 4, 8], short=[2]):
        link, tables = context.linked(f"{MBIT}mbit", hosts), gpt(context, hosts, steps=4)
        second, third = (mean_step_s(link.train(tables, {"parallel.shard": s})) for s in ("zero-2", "zero-3"))
        figures.append(f"{second:.2f} s against {third:.2f} s on {hosts} hosts")
        gains.append(third / second)
    return Outcome(
        figure=f"a step of stage 2 against stage 3: {'; '.join(figures)}",
        setting=f"a small GPT, Adam, 4 samples per host, {MBIT} Mbit/s",
        gains=gains,
    )


EXPERIMENT = Experiment(
    paper="Scaling Studies",
    claim="for the 13B mT5, ZeRO stage 2 takes less time per step than stage 3 at every host count",
    kind="real",
    criterion=Criterion("stage 2's throughput over stage 3's", paper=None),
    differences="Our hosts share cores, so only equal host counts are comparable.",
    run=run,
    confirmed=False,
)
