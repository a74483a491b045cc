"""Measures a study: it tunes the rates, times the sides, and counts each seed's steps at their batches."""

import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from runner.results import describe_machine, save_results

from .cluster import Hosts
from .counting import Run, count_steps, final_metrics, steps_to_target, tune
from .design import Curve, Setup, Side, Study, Testbed
from .turns import Candidates, time_sides


def _kept(path: Path, measure: Callable[[], object]) -> Any:
    if not path.exists():
        save_results(path, measure())
    return json.loads(path.read_text())


@dataclass(frozen=True)
class Measurement:
    """Each finished part is kept in the folder, and is not measured again."""

    study: Study
    folder: Path

    def prepare(self) -> None:
        """Makes the folder, and downloads what the hosts cannot."""
        self.folder.mkdir(parents=True, exist_ok=True)
        if self.study.pretrained and not self.study.smoke:
            from huggingface_hub import hf_hub_download

            for file in ("config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"):
                hf_hub_download(self.study.pretrained, file)

    def whole(self) -> dict[str, Any]:
        """Returns the raw results."""
        return {
            "machine": describe_machine(),
            "times": self.times(),
            "curves": {name: self.curve(curve) for name, curve in self.study.curves.items()},
        }

    def times(self) -> dict[str, Any]:
        found = {}
        for testbed in self.study.testbeds:
            candidates = {side: self._candidates(testbed, side) for side in testbed.sides}
            measure = partial(time_sides, testbed, candidates, self.study.seeds)
            found[testbed.name] = _kept(self._times_path(testbed), measure)
        return found

    def curve(self, curve: Curve) -> dict[str, Any]:
        """Tunes the curve, and counts its steps at the batches that the timed sides have chosen so far."""
        study, tuning = self.study, self._tuning(curve)
        chosen = {
            json.loads(path.read_text())[side.name]["batch"]
            for testbed, side in study.sides_of(curve)
            if (path := self._times_path(testbed)).exists()
        }
        testbed, side = study.sides_of(curve)[0]
        with Hosts(testbed) as hosts:

            def by_seed(kind: str, measure: Callable[[Study, Hosts, Setup], object], batch: int) -> list[Any]:
                setup = self._setup(testbed, side, batch, tuning[str(batch)][0])
                return [
                    _kept(
                        self.folder / f"{kind} {curve.name} {batch} {seed}.json",
                        partial(measure, study, hosts, replace(setup, seed=seed)),
                    )
                    for seed in range(1, study.seeds + 1)
                ]

            return {
                "tuning": tuning,
                "runs": {str(batch): by_seed("steps", count_steps, batch) for batch in sorted(chosen)},
                "quality": by_seed("quality", final_metrics, study.quality_batch)
                if curve.checks_quality
                else [],
            }

    def _tuning(self, curve: Curve) -> dict[str, list[Run]]:
        """Returns the trials by batch.

        A search starts at the lowest rate that has won so far, because an unstable one may win by luck.
        """
        sides = self.study.sides_of(curve)
        (testbed, side), lr, found = sides[0], curve.first_lr, {}
        with Hosts(testbed) as hosts:
            for batch in sorted({batch for _, each in sides for batch in each.batches}):
                setup = self._setup(testbed, side, batch, {"lr": lr, "variant": ""})
                path = self.folder / f"tuning {curve.name} {batch}.json"
                found[str(batch)] = _kept(path, partial(tune, self.study, hosts, setup))
                lr = min(lr, found[str(batch)][0]["lr"])
        return found

    def _candidates(self, testbed: Testbed, side: Side) -> Candidates:
        tuning = self._tuning(side.curve)
        best = {batch: tuning[str(batch)][0] for batch in side.batches}
        return {
            self._setup(testbed, side, batch, run): steps_to_target(self.study, run)
            for batch, run in best.items()
        }

    def _setup(self, testbed: Testbed, side: Side, batch: int, like: Run) -> Setup:
        study = self.study
        return Setup(study.task, study.smoke, side, testbed.hosts, batch, like["lr"], variant=like["variant"])

    def _times_path(self, testbed: Testbed) -> Path:
        return self.folder / f"times {testbed.hosts} {testbed.mbit}.json"
