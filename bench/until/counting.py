"""Counts the steps to a study's target, and tunes the learning rate. Neither depends on any speed."""

import math
from dataclasses import replace
from typing import Any

from .cluster import FIRST_STEPS, Hosts
from .design import Setup, Study

_MOST_DOUBLINGS = 4

Run = dict[str, Any]  # seed, lr, variant, diverged, first_losses, and the points of the evaluations


def steps_to_target(study: Study, run: Run) -> float:
    """Interpolates between the last evaluation that misses the target and the next. Infinite for a miss."""
    before = None
    for point in run["points"]:
        if study.shortfall(point) <= 0:
            if before is None:
                return float(point["step"])
            share = study.shortfall(before) / (study.shortfall(before) - study.shortfall(point))
            return float(before["step"] + share * (point["step"] - before["step"]))
        before = point
    return math.inf


def count_steps(study: Study, hosts: Hosts, setup: Setup, limit: float = math.inf) -> Run:
    """Trains until the target, a limit of steps, or a loss that is not finite."""
    run: Run = {"seed": setup.seed, "lr": setup.lr, "variant": setup.variant, "diverged": False, "points": []}
    step, most = 0, study.step_limit(setup.batch)
    while step < min(limit, most) and steps_to_target(study, run) == math.inf and not run["diverged"]:
        samples = study.eval_samples if step else study.untested_samples
        steps = min(samples // setup.batch, most - step)
        run.setdefault("first_losses", hosts.train(setup, steps)[:FIRST_STEPS])
        step += steps
        metrics = hosts.evaluate(setup)
        if math.isfinite(metrics["loss"]):
            run["points"].append({"step": step, **metrics})
        else:
            run["diverged"] = True
    hosts.ask(setup, "close")
    print(
        f"{setup.side.curve.name}, batch {setup.batch}, seed {setup.seed}, lr {setup.lr:g} {setup.variant}: "
        f"{steps_to_target(study, run):.1f} steps",
        flush=True,
    )
    return run


def tune(study: Study, hosts: Hosts, setup: Setup) -> list[Run]:
    """Doubles or halves the rate while that helps, and then tries the variants. The best run comes first.

    A run ends once it has taken more steps than the best.
    """

    def order(run: Run) -> tuple[float, float]:
        shortfall = math.inf if run["diverged"] else study.shortfall(run["points"][-1])
        return steps_to_target(study, run), shortfall

    runs = [count_steps(study, hosts, setup)]

    def improves(lr: float, variant: str = "") -> bool:
        run = count_steps(study, hosts, replace(setup, lr=lr, variant=variant), order(runs[0])[0])
        runs.append(run)
        runs.sort(key=lambda each: (order(each), each["lr"]))  # if all diverge, the search goes down
        return runs[0] is run

    for factor in () if study.smoke else (2.0, 0.5):
        for _ in range(_MOST_DOUBLINGS):
            if not improves(factor * runs[0]["lr"]):
                break
        if runs[0]["lr"] != setup.lr:
            break
    for variant in setup.side.curve.variants:
        improves(runs[0]["lr"], variant)
    return runs


def final_metrics(study: Study, hosts: Hosts, setup: Setup) -> dict[str, float]:
    """Evaluates after a fixed number of steps, in which the rate falls to zero."""
    setup = replace(setup, decay_steps=study.quality_steps)
    hosts.train(setup, study.quality_steps)
    metrics = hosts.evaluate(setup)
    hosts.ask(setup, "close")
    return metrics
