"""Compares the accuracy of methods on a small MLP, after tuning each one's learning rate in the same way."""

import gzip
import json
import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from runner.pairs import paired_ratios
from runner.processes import RunError

from .context import Context, Settings

FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
MOMENTUM = 0.9
SGD: Settings = {"train.optimizer": "sgd", "train.momentum": MOMENTUM, "train.lr": 0.04}
ADAM: Settings = {"train.optimizer": "adam", "train.lr": 0.004}
NO_MOMENTUM: Settings = {"train.momentum": 0, "train.lr": 0.32}
THREE_EPOCHS = 1400  # steps
TUNING_SEED = 100  # the reported seeds count from 1
MAX_SEARCH_ROUNDS = 6

Candidates = Mapping[str, Settings]  # by the name that a row gives them


@dataclass(frozen=True)
class Trial:
    accuracy: float  # 0 if the run diverged
    train_s: float  # without set-up and evaluation; infinite if the run diverged


@dataclass(frozen=True)
class Accuracies:
    trials: dict[str, list[Trial]]  # of each candidate, one per seed

    def mean(self, name: str) -> float:
        return statistics.mean(trial.accuracy for trial in self.trials[name])

    def within(self, points: float, ours: str, baseline: str) -> bool:
        if self._diverged(baseline):
            raise RunError(f"the baseline {baseline} diverged at its tuned learning rate")
        return 100 * (self.mean(baseline) - self.mean(ours)) <= points

    def best(self, names: Iterable[str]) -> str:
        return max(names, key=self.mean)

    def _diverged(self, name: str) -> bool:
        return any(math.isinf(trial.train_s) for trial in self.trials[name])

    def __str__(self) -> str:
        return ", ".join(
            f"{name} diverged" if self._diverged(name) else f"{name} {self.mean(name):.1%}"
            for name in self.trials
        )


@dataclass(frozen=True)
class Study:
    """Replicas are threads, so codecs have no effect. Candidates override `settings`."""

    context: Context
    config: str
    settings: Settings
    steps: int

    @classmethod
    def of(cls, context: Context, settings: Settings = SGD, replicas: int = 4, steps: int = 400) -> "Study":
        """`settings` must have train.lr, where the search for each candidate's rate starts."""
        tables = {
            "model": {"name": "mlp", "depth": 3, "width": 64},
            "data": _data(context),
            "parallel": {"stages": 1, "microbatches": 1, "threads": 1},
            "train": {"batch": 128, "epochs": 1000, "lr_schedule": "cosine"},
        }
        steps = context.size(full=steps, short=4)
        layout = {"parallel.workers": replicas, "parallel.replicas": replicas, "train.max_steps": steps}
        return cls(context, str(context.write("study.json", tables)), {**layout, **settings}, steps)

    def trials(self, runs: Sequence[Settings]) -> list[Trial]:
        """Trains them in this order. One process does so, because starting one takes longer than a run."""
        flags = []
        for run in runs:
            settings = dict(run)
            rule = settings.pop("parallel.rule", "bsp")
            options = ",".join(f"{key}={json.dumps(value, default=str)}" for key, value in settings.items())
            flags.append(f"--rule={rule}:{options}")
        command = ["bench", "rules", self.config, "--repeats=1", *flags]
        rows = self.context.json(*command, settings=self.settings)["rules"]
        for run, row in zip(runs, rows, strict=True):
            self.context.record(run, accuracies=row.get("accuracies"), train_s=row.get("train_s"))
        return [
            Trial(0, math.inf) if row["diverged_seeds"] else Trial(row["accuracies"][0], row["train_s"][0])
            for row in rows
        ]

    def tuned(self, candidates: Candidates) -> dict[str, Settings]:
        """Adds a learning rate to each that is at least as accurate as half and twice that rate."""
        best = {name: float(str({**self.settings, **each}["train.lr"])) for name, each in candidates.items()}
        tried: dict[str, dict[float, float]] = {name: {} for name in candidates}
        for _ in range(self.context.size(full=MAX_SEARCH_ROUNDS, short=0)):
            nearby = [(name, best[name] * factor) for name in candidates for factor in (0.5, 1, 2)]
            missing = [(name, lr) for name, lr in nearby if lr not in tried[name]]
            if not missing:
                break
            runs = [{**candidates[name], "train.lr": lr, "train.seed": TUNING_SEED} for name, lr in missing]
            for (name, lr), trial in zip(missing, self.trials(runs), strict=True):
                tried[name][lr] = trial.accuracy
            # The lowest rate wins a tie, which leads away from rates that diverge.
            best = {name: max(sorted(rates), key=rates.__getitem__) for name, rates in tried.items()}
        return {name: {**settings, "train.lr": best[name]} for name, settings in candidates.items()}

    def repeat(self, candidates: Candidates) -> dict[str, list[Trial]]:
        """One trial per seed, with the candidates in turn."""
        seeds = range(1, self.context.rounds + 1)
        trials = self.trials([{**each, "train.seed": seed} for seed in seeds for each in candidates.values()])
        return {name: trials[index :: len(candidates)] for index, name in enumerate(candidates)}

    def accuracies(self, candidates: Candidates) -> Accuracies:
        return Accuracies(self.repeat(self.tuned(candidates)))

    def seconds_to(self, target: float, candidates: Candidates) -> dict[str, list[float]]:
        """For each seed, how long a run must be to end at this accuracy; infinite if none does.

        Separate runs take from a quarter to four times `steps`. Evaluating one long run instead would
        synchronize its replicas each time, and so hide their staleness. The rates are not tuned here.
        """
        seeds = range(1, self.context.rounds + 1)
        curves: dict[tuple[str, int], list[Trial]] = {(n, seed): [] for seed in seeds for n in candidates}
        for quarters in (1, 2, 4, 8, 16):
            pending = [key for key, curve in curves.items() if math.isinf(crossing_s(curve, target))]
            if not pending:
                break
            length = {"train.max_steps": self.steps * quarters // 4}
            runs = [{**candidates[name], **length, "train.seed": seed} for name, seed in pending]
            for key, trial in zip(pending, self.trials(runs), strict=True):
                curves[key].append(trial)
        return {name: [crossing_s(curves[name, seed], target) for seed in seeds] for name in candidates}


def both_momenta(name: str, settings: Settings) -> Candidates:
    """For comparisons with delayed gradients, whose largest stable rate is far lower with momentum."""
    return {name: settings, f"{name} without momentum": {**settings, **NO_MOMENTUM}}


def crossing_s(curve: Sequence[Trial], target: float) -> float:
    """Interpolates the logarithm of time between the first trial at the target and the one before it."""
    before: Trial | None = None
    for trial in curve:
        if trial.accuracy >= target:
            if before is None or math.isinf(before.train_s):
                return trial.train_s
            share = (target - before.accuracy) / (trial.accuracy - before.accuracy)
            return before.train_s * math.pow(trial.train_s / before.train_s, share)
        before = trial
    return math.inf


def speedups(ours_s: Sequence[float], baseline_s: Sequence[float]) -> list[float]:
    """Per seed, and 0 where the method missed the target."""
    if any(map(math.isinf, baseline_s)):
        raise RunError("the baseline missed the target accuracy")
    return paired_ratios(ours_s, baseline_s)


def median_time(seconds: Sequence[float]) -> str:
    median = statistics.median(seconds)
    return "missed" if math.isinf(median) else f"{median:.2f} s"


def _data(context: Context) -> dict[str, object]:
    if context.short:
        return {"name": "synthetic", "samples": 512, "test_samples": 32}
    archives = list(FASHION_MNIST.glob("*.gz"))
    if not archives:
        raise RunError(f"{FASHION_MNIST} has no data; install Debian's dataset-fashion-mnist")
    folder = context.scratch / FASHION_MNIST.name
    folder.mkdir(exist_ok=True)
    for archive in archives:  # once, instead of in every run
        (folder / archive.stem).write_bytes(gzip.decompress(archive.read_bytes()))
    return {"name": "fashion-mnist", "path": folder}
