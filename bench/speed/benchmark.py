"""Decides which runs a workload needs, runs them in turn, and saves each result."""

import hashlib
import importlib
import shutil
import sys
import time
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

from .costs import describe_model, matmul_flops_per_s
from .millrace_runs import MillraceRun
from .processes import RunError, call
from .pytorch_runs import PyTorchRun
from .results import Comparison, ModelCosts, Results, Run, WorkloadResults
from .setups import SETUPS, Setup
from .timing import Budget
from .workloads import Workload, two_stage_settings

STARTED = time.strftime("%Y-%m-%d %H:%M")  # tells this invocation's results from saved ones


@dataclass(frozen=True)
class Options:
    """The flags of against_pytorch.py, which explains them."""

    setups: list[str] | None
    comparisons: list[str]
    rounds: int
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
            if setup.applies_to(workload) and setup.name in (options.setups or SETUPS)
        ]
        program = hashlib.sha256(options.program.encode()).hexdigest()[:8]
        self._cache = options.folder / "millrace-cache" / f"{workload.name}-{program}"

    def run(self) -> bool:
        """Whether every requested comparison has all its rounds."""
        try:
            costs = self._costs()
        except (RunError, ImportError) as error:
            self._results.error = str(error)
            self._save()
            return False
        if self._options.fresh:
            shutil.rmtree(self._cache, ignore_errors=True)
        self._screen(costs)
        kinds = self._options.comparisons if self._options.rounds else []
        complete = [self._compare(kind, costs) for kind in kinds]
        return all(complete)

    def _costs(self) -> ModelCosts:
        if self._workload.library:
            importlib.import_module(self._workload.library)  # once, for all forked processes
        if self._results.costs is None:
            describe = partial(describe_model, self._workload, self._options.microbatches)
            self._results.costs = ModelCosts(**call(describe, self._log("costs"), self._options.timeout))
        self._results.error = ""
        self._save()
        return self._results.costs

    def _screen(self, costs: ModelCosts) -> None:
        screening = self._results.screening
        for setup in self._setups if self._options.rescreen else []:
            screening.pop(setup.name, None)
        for number in range(self._options.screenings):
            for setup in filter(self._is_worth_screening, self._setups):
                if len(screening.get(setup.name, [])) <= number:
                    runner, seconds = self._pytorch(setup, costs), self._options.screening_seconds
                    run = self._measure(f"screening {setup.name}", runner, seconds)
                    screening.setdefault(setup.name, []).append(run)
                    self._save()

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
        name = self._results.fastest_setup(candidates)
        if name is None:
            self._say(f"{kind}: not compared, because no such PyTorch set-up has run successfully")
            return not candidates
        settings = [*(["parallel.workers=2"] if kind == "pipeline" else []), *options.settings]
        settings += two_stage_settings(options.microbatches) if kind == "pipeline" else []
        program = options.program if self._workload.builtin else "millrace.Trainer"
        comparison = self._results.comparisons[kind] = Comparison(name, program, settings, STARTED)
        millrace = MillraceRun(self._workload, costs.parameters, settings, options.program, self._cache)
        sides: list[tuple[str, MillraceRun | PyTorchRun, list[Run]]] = [
            ("millrace", millrace, comparison.millrace),
            (name, self._pytorch(SETUPS[name], costs), comparison.pytorch),
        ]
        for number in range(options.rounds):
            for label, runner, runs in reversed(sides) if number % 2 else sides:
                runs.append(self._measure(f"{kind} {number + 1} {label}", runner, options.seconds))
            self._save()
            if comparison.millrace[-1].error or comparison.pytorch[-1].error:
                return False
        return True

    def _pytorch(self, setup: Setup, costs: ModelCosts) -> PyTorchRun:
        return PyTorchRun(self._workload, setup, self._options.cores, self._options.microbatches, costs.cut)

    def _measure(self, label: str, runner: MillraceRun | PyTorchRun, seconds: float) -> Run:
        start_s = time.monotonic()
        try:
            run = runner.measure(Budget(seconds, self._options.timeout + seconds), self._log(label))
        except RunError as error:
            run = Run(error=str(error))
        outcome = f"failed: {run.error}" if run.error else f"{run.samples_per_s:,.2f} samples/s"
        self._say(f"{label}: {outcome} ({time.monotonic() - start_s:.0f} s)")
        return run

    def _log(self, label: str) -> Path:
        return self._options.folder / "logs" / f"{self._workload.name}-{label.replace(' ', '-')}.log"

    def _say(self, text: str) -> None:
        print(f"{self._workload.name}: {text}", file=sys.stderr, flush=True)
