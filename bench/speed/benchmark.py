"""Decides which runs a workload needs, runs them in turn, and saves each result."""

import contextlib
import hashlib
import shutil
import sys
import time
from collections.abc import Collection
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

from runner.allocator import ForkServer
from runner.pairs import turn_order
from runner.processes import RunError, call
from runner.timing import WARMUP_STEPS, Length, Measure, Run

from .costs import describe_model, matmul_flops_per_s
from .millrace_runs import MillraceRun
from .pytorch_runs import PyTorchRun
from .results import Comparison, ModelCosts, Results, WorkloadResults, without_folders
from .setups import SETUPS, Setup
from .workloads import WORKLOADS, Workload, two_stage_settings

STARTED = time.strftime("%Y-%m-%d %H:%M")  # tells this invocation's results from saved ones


@dataclass(frozen=True)
class Options:
    """The flags of against_pytorch.py, which explains them."""

    workloads: list[str]
    sides: list[str]
    setups: list[str] | None
    comparisons: list[str]
    rivals: int
    rounds: int
    add_rounds: bool
    steps: int
    seconds: float
    screenings: int
    screening_seconds: float
    rescreen: bool
    settings: list[str]
    program: str
    fresh: bool
    cores: int
    microbatches: int
    timeout: float
    folder: Path
    results: Path


def measure_matmul_rate(options: Options, results: Results) -> None:
    log = options.folder / "logs/matmul.log"
    results.matmul_flops_per_s.append(call(partial(matmul_flops_per_s, options.cores), log, options.timeout))
    results.save(options.results)


class WorkloadBenchmark:
    """Starts each side once. The fastest set-ups of the screening stay paused until the rounds."""

    def __init__(self, workload: Workload, options: Options, results: Results) -> None:
        self._workload, self._options = workload, options
        self._save = partial(results.save, options.results)
        definition = asdict(workload) | {"microbatches": options.microbatches}
        if (
            workload.name not in results.workloads
            or results.workloads[workload.name].definition != definition
        ):
            results.workloads[workload.name] = WorkloadResults(definition)
        self._results = results.workloads[workload.name]
        self._setups = [
            setup
            for setup in SETUPS.values()
            if setup.applies_to(workload, options.cores) and setup.name in (options.setups or SETUPS)
        ]
        program = hashlib.sha256(options.program.encode()).hexdigest()[:8]
        self._cache = options.folder / "millrace-cache" / f"{workload.name}-{program}"
        self._running: dict[str, tuple[Measure, contextlib.ExitStack]] = {}  # by side

    def run(self, server: ForkServer) -> bool:
        """Whether every requested comparison has all its rounds."""
        try:
            server.preload(self._modules())
            costs = self._costs()
        except (RunError, ImportError) as error:
            self._results.error = without_folders(str(error))
            self._save()
            return False
        if self._options.fresh:
            shutil.rmtree(self._cache, ignore_errors=True)
        try:
            self._screen(costs)
            kinds = self._options.comparisons if self._options.rounds else []
            complete = [self._compare(kind, costs) for kind in kinds]
        finally:
            self._stop_except([])
        return all(complete)

    def _modules(self) -> list[str]:
        """That forked processes share: what optimizers import, and this package's chosen models."""
        package = self._workload.library.partition(".")[0]
        libraries = [WORKLOADS[name].library for name in self._options.workloads]
        return ["torch._dynamo", *(name for name in libraries if package and name.startswith(package))]

    def _costs(self) -> ModelCosts:
        if self._results.costs is None:
            describe = partial(describe_model, self._workload, self._options.microbatches)
            self._results.costs = ModelCosts(**call(describe, self._log("costs"), self._options.timeout))
        self._results.error = ""
        self._save()
        return self._results.costs

    def _screen(self, costs: ModelCosts) -> None:
        screening = self._results.screening
        length = Length(self._options.screening_seconds, cycle=self._workload.cycle)
        for setup in self._setups if self._options.rescreen else []:
            screening.pop(setup.name, None)
        for number in range(self._options.screenings):
            for setup in filter(self._is_worth_screening, self._setups):
                if len(screening.get(setup.name, [])) <= number:
                    run = self._measure(
                        "screening", setup.name, self._pytorch(setup, costs), length, WARMUP_STEPS
                    )
                    screening.setdefault(setup.name, []).append(run)
                    self._save()
                    self._stop_except(self._results.fastest_setups([each.name for each in self._setups]))

    def _is_worth_screening(self, setup: Setup) -> bool:
        """Compiling takes long, so by default a strategy is compiled only in its faster memory format."""
        if not setup.compiled or self._options.setups:
            return True
        eager = replace(setup, compiled=False)
        other = replace(eager, channels_last=not eager.channels_last)
        return self._results.screened_speed(eager.name) >= self._results.screened_speed(other.name)

    def _compare(self, kind: str, costs: ModelCosts) -> bool:
        options = self._options
        candidates = [setup.name for setup in self._setups if kind == "best" or setup.strategy == "pipeline"]
        if not candidates:
            return True
        if not (setups := self._results.fastest_setups(candidates, options.rivals)):
            self._say(f"{kind}: not compared, because no such PyTorch set-up has run successfully")
            return False
        comparison = self._comparison(kind, setups)
        runners = self._runners(kind, comparison, costs)
        self._stop_except(runners.keys() & SETUPS.keys())
        length = Length(options.seconds, options.steps, self._workload.cycle)
        warmup_steps = max(WARMUP_STEPS + 1, length.cycle)  # a new shape may need compiling or converting
        first, failed = len(comparison.pytorch), dict[str, Run]()
        for number in range(first, first + options.rounds):
            runs = {
                side: failed.get(side)
                or self._measure(f"{kind} {number + 1}", side, runners[side], length, warmup_steps)
                for side in turn_order(runners, number)
            }
            for side, run in runs.items():
                comparison.sides[side].append(run)
            self._results.comparisons[kind] = comparison
            self._save()
            failed = {side: run for side, run in runs.items() if run.error}
            if len({side in SETUPS for side in runs.keys() - failed.keys()}) < 2:  # no pair is left
                break
        return not failed

    def _comparison(self, kind: str, setups: list[str]) -> Comparison:
        options = self._options
        if options.add_rounds and kind in self._results.comparisons:
            return self._results.comparisons[kind]
        program = Path(options.program).name if self._workload.builtin else "millrace.Trainer"
        settings = [*(["parallel.workers=2"] if kind == "pipeline" else []), *options.settings]
        settings += two_stage_settings(options.microbatches) if kind == "pipeline" else []
        return Comparison(setups[0], program, settings, STARTED, second_setup="".join(setups[1:]))

    def _runners(
        self, kind: str, comparison: Comparison, costs: ModelCosts
    ) -> dict[str, MillraceRun | PyTorchRun]:
        sides = [side for side, runs in comparison.sides.items() if runs]
        if not sides:
            has_choice = kind == "best" and not self._workload.builtin
            ours = self._options.sides if has_choice else ["millrace"]
            sides = [side for side in comparison.sides if side in SETUPS or side in ours]
        millrace = partial(
            MillraceRun, self._workload, costs.parameters, comparison.settings, self._options.program
        )
        return {
            side: self._pytorch(SETUPS[side], costs)
            if side in SETUPS
            else millrace(self._cache / side, side == "parallelize")
            for side in sides
        }

    def _pytorch(self, setup: Setup, costs: ModelCosts) -> PyTorchRun:
        return PyTorchRun(self._workload, setup, self._options.cores, self._options.microbatches, costs.cut)

    def _stop_except(self, kept: Collection[str]) -> None:
        for side in self._running.keys() - kept:
            self._running.pop(side)[1].close()

    def _measure(
        self, phase: str, side: str, runner: MillraceRun | PyTorchRun, length: Length, warmup_steps: int
    ) -> Run:
        start_s, label = time.monotonic(), f"{phase} {side}"
        measure, stack = self._running.pop(side, (None, contextlib.ExitStack()))
        try:
            with stack:
                timeout_s = self._options.timeout + self._options.seconds + length.seconds
                measure = measure or stack.enter_context(runner.start(self._log(label), timeout_s))
                run = measure(length, warmup_steps)
                self._running[side] = (measure, stack.pop_all())
        except RunError as error:
            run = Run(error=without_folders(str(error)))
        outcome = f"failed: {run.error}" if run.error else f"{run.samples_per_s:,.2f} samples/s"
        self._say(f"{label}: {outcome} ({time.monotonic() - start_s:.0f} s)")
        return run

    def _log(self, label: str) -> Path:
        return self._options.folder / "logs" / f"{self._workload.name}-{label.replace(' ', '-')}.log"

    def _say(self, text: str) -> None:
        print(f"{self._workload.name}: {text}", file=sys.stderr, flush=True)
