"""Measures a study: the steps of each curve to the target, and the step time of each side on each link."""

import contextlib
import json
import math
import os
import statistics
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from hosts.network import Network
from speed.link import DEVICE, linked_namespaces, set_rate
from speed.machine import describe_machine
from speed.resident import ResidentJob
from speed.timing import alternate

from .studies import LINKS_MBIT, Setup, Side, Study, System

FIRST_STEPS = 3  # whose losses are compared. They are not timed, since sides convert and plan in them.
ENOUGH_S = 5.0  # a side that has been timed for this long on a link gets no more turns there

Run = dict[str, Any]  # seed, lr, first_losses, layout, and the points of the evaluations


class Hosts(contextlib.ExitStack):
    """Two hosts, on which each system's processes start when they are first needed."""

    def __init__(self, mbit: int) -> None:
        super().__init__()
        self._spaces = self.enter_context(linked_namespaces(f"{mbit}mbit"))
        self._network = Network(self._spaces, Path(self.enter_context(tempfile.TemporaryDirectory())))
        self._jobs: dict[System, ResidentJob] = {}

    def set_link(self, mbit: int) -> None:
        for space in self._spaces:
            set_rate(space, DEVICE, f"{mbit}mbit")

    def job(self, system: System) -> ResidentJob:
        system = System.DDP if system is System.PIPELINING else system
        if system not in self._jobs:
            everywhere = system in (System.AS_DDP, System.TRAINER)
            job = self._network.job(system.hosts, system.is_millrace, (), "until.worker", everywhere)
            self._jobs[system] = self.enter_context(job)
        return self._jobs[system]

    def ask(self, setup: Setup, method: str, *arguments: int) -> list[Any]:
        return self.job(setup.side.system).ask((setup, method, arguments))

    def train(self, setup: Setup, steps: int) -> tuple[float, list[float]]:
        """Returns the slowest process's time per step, and each step's loss."""
        replies = self.ask(setup, "train", steps)
        losses = zip(*(reply["losses"] for reply in replies if reply["losses"]), strict=True)
        return max(reply["step_s"] for reply in replies), list(map(statistics.mean, losses))

    def evaluate(self, setup: Setup) -> dict[str, float]:
        replies = self.ask(setup, "evaluate")
        return {name: sum(reply[name] for reply in replies) / len(replies) for name in replies[0]}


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


def _extend(study: Study, hosts: Hosts, setup: Setup, run: Run, limit: float) -> None:
    """Trains until the target, the limit of steps, or a loss that is not finite."""
    step = run["points"][-1]["step"] if run["points"] else 0
    while step < limit and steps_to_target(study, run) == math.inf and not run["diverged"]:
        steps = min(setup.side.curve.eval_steps, study.max_steps - step)
        _, losses = hosts.train(setup, steps)
        run.setdefault("first_losses", losses[:FIRST_STEPS])
        step += steps
        if step * setup.side.curve.batch < study.untested_samples and step < limit:
            continue
        metrics = hosts.evaluate(setup)
        print(
            f"{setup.side.curve.name}, seed {setup.seed}, lr {setup.lr:g}, step {step}: {metrics}", flush=True
        )
        if math.isfinite(metrics["loss"]):
            run["points"].append({"step": step, **metrics})
        else:
            run["diverged"] = True


def measure_seed(study: Study, hosts: Hosts, side: Side, rates: Sequence[float], seed: int) -> dict[str, Any]:
    """Tries every learning rate, and keeps the one that needs the fewest steps."""

    def order(run: Run) -> tuple[float, float]:
        return steps_to_target(study, run), math.inf if run["diverged"] else study.shortfall(
            run["points"][-1]
        )

    trials: list[Run] = []
    for lr in rates:
        setup = Setup(study.task, study.smoke, side, lr, seed, is_timed=False)
        run: Run = {"seed": seed, "lr": lr, "diverged": False, "points": []}
        _extend(
            study,
            hosts,
            setup,
            run,
            min([study.step_limit(side.curve), *(order(trial)[0] for trial in trials)]),
        )
        run["layout"] = hosts.ask(setup, "layout")[0]
        hosts.ask(setup, "close")
        trials.append(run)
    best, *rejected = sorted(trials, key=order)
    return {"runs": [best], "rejected": rejected}


def time_sides(study: Study, sides: Sequence[Side], links_mbit: Sequence[int]) -> list[dict[str, Any]]:
    """Returns a record per side and link. The sides stay resident, and take turns."""
    setups = [Setup(study.task, study.smoke, side, side.curve.rates[0], 1, is_timed=True) for side in sides]
    records = []
    with Hosts(links_mbit[0]) as hosts:
        for setup in setups:
            hosts.job(setup.side.system)
        starts = {}
        for setup in setups:
            # Only Millrace plans for the link, so PyTorch's first steps need not wait for a slow one.
            hosts.set_link(links_mbit[0] if setup.side.system.is_millrace else max(LINKS_MBIT))
            _, losses = hosts.train(setup, FIRST_STEPS)
            starts[setup] = {"first_losses": losses, "layout": hosts.ask(setup, "layout")[0]}
            print(f"{setup.side.name}: losses {losses}", flush=True)

        def turn(setup: Setup, step_s: list[float]) -> None:
            steps = setup.side.timed_steps or study.timed_steps
            if sum(step_s) * steps < ENOUGH_S:
                step_s.append(hosts.train(setup, steps)[0])

        for mbit in links_mbit:
            hosts.set_link(mbit)
            times: dict[Setup, list[float]] = {setup: [] for setup in setups}
            alternate({setup.side.name: partial(turn, setup, times[setup]) for setup in setups}, study.rounds)
            for setup, step_s in times.items():
                print(f"{setup.side.name} at {mbit} Mbit/s: {statistics.median(step_s):.4f} s", flush=True)
                records.append({"side": setup.side.name, "mbit": mbit, "step_s": step_s, **starts[setup]})
        hosts.set_link(max(LINKS_MBIT))
        for setup in setups:
            hosts.ask(setup, "close")
    return records


def _kept(path: Path, measure: Callable[[], object]) -> Any:
    if not path.exists():
        draft = path.with_suffix(".tmp")
        draft.write_text(json.dumps(measure()))
        draft.replace(path)
    return json.loads(path.read_text())


def prepare(study: Study, folder: Path) -> None:
    """Makes the folder, and downloads what the hosts cannot."""
    folder.mkdir(parents=True, exist_ok=True)
    if study.pretrained and not study.smoke:
        from huggingface_hub import hf_hub_download

        for file in ("config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"):
            hf_hub_download(study.pretrained, file)


def measure_curves(study: Study, folder: Path, names: Sequence[str]) -> dict[str, Any]:
    """Neither the link nor other work on the machine changes a curve, except EASGD's."""
    curves = {}
    with Hosts(max(LINKS_MBIT)) as hosts:
        for name in names:
            side, parts = study.curves[name], []
            rates = side.curve.rates[: 1 if study.smoke else None]
            for seed in range(1, (side.curve.seeds or study.seeds) + 1):
                path = folder / f"curve {name} {seed}.json"
                parts.append(_kept(path, partial(measure_seed, study, hosts, side, rates, seed)))
                rates = (parts[0]["runs"][0]["lr"],)  # only the first seed tunes
            curves[name] = {"runs": [part["runs"][0] for part in parts], "rejected": parts[0]["rejected"]}
    return curves


def measure_times(study: Study, folder: Path) -> list[dict[str, Any]]:
    """Needs an idle machine."""
    records = []
    for number, sides in enumerate(study.groups):
        for links in study.links_mbit:
            records += _kept(
                folder / f"times {number} {links[0]}.json", partial(time_sides, study, sides, links)
            )
    return records


def measure(study: Study, folder: Path) -> dict[str, Any]:
    """Returns the raw results. Each finished part is kept in the folder, and is not measured again."""
    return {
        "machine": describe_machine(len(os.sched_getaffinity(0))),
        "curves": measure_curves(study, folder, list(study.curves)),
        "times": measure_times(study, folder),
    }
