"""What an experiment runs Millrace with."""

import json
import statistics
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, TypeVar

from runner.links import linked_namespaces
from runner.pairs import alternate, paired_ratios
from runner.processes import Event, RunError, call
from runner.program import Millrace, Tables, payload_bytes
from runner.tables import times

from .network import Network

T = TypeVar("T")
Settings = Mapping[str, object]  # overrides, as for --set: {"train.max_steps": 8}


@dataclass(frozen=True)
class Training:
    """A finished run of `millrace train`."""

    folder: Path  # the run directory, which exists until the experiment ends
    summary: str  # the text that the run printed

    def read(self, name: str) -> Any:
        """A JSON file of the run directory, such as plan.json."""
        return json.loads((self.folder / name).read_text())

    def events(self, kind: str) -> list[Event]:
        """The `step`, `eval`, `recovery` or other lines of metrics.jsonl."""
        lines = (self.folder / "metrics.jsonl").read_text().splitlines()
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def measured(self) -> dict[str, object]:
        """The step time, and the training time, loss and accuracy at the end, as far as the run has them."""
        done = self.events("done") if (self.folder / "metrics.jsonl").exists() else []
        values = {
            key: event[key] for event in done for key in ("train_s", "loss", "accuracy") if key in event
        }
        return values | ({"step_s": self.step_s} if (self.folder / "trace.json").exists() else {})

    @cached_property
    def trace(self) -> Any:
        return self.read("trace.json")

    @property
    def accuracy(self) -> float:
        """On the test set after the last step, from 0 to 1."""
        return float(self.events("done")[-1]["accuracy"])

    @property
    def train_s(self) -> float:
        """All steps, with evaluations and checkpoints, but without profiling and planning."""
        return float(self.events("done")[-1]["train_s"])

    @property
    def step_s(self) -> float:
        return float(self.trace["step_s"])

    @property
    def sent_bytes(self) -> float:
        """Per step, in the SEND actions between ranks. Collectives are not included."""
        if not self.trace["complete"]:
            raise RunError("the trace lacks some steps; count bytes in a shorter run")
        return payload_bytes(self.trace)

    def bytes_in(self, action: str) -> float:
        """Over all ranks and steps, in the actions whose name contains `action`, such as "REDUCE"."""
        if not self.trace["complete"]:
            raise RunError("the trace lacks some steps; count bytes in a shorter run")
        events = (event for rank in self.trace["ranks"] for event in rank["events"])
        return float(sum(event.get("bytes", 0) for event in events if action in event["action"]))


@dataclass(frozen=True)
class Paired:
    """Runs of a method and of its baseline, one of each per round."""

    ours: list[Training]
    baseline: list[Training]

    def ratios(self, seconds: Callable[[Training], float] = lambda run: run.step_s) -> list[float]:
        """The baseline's time over ours, in each round."""
        return paired_ratios(self.ours, self.baseline, seconds)

    def speedup(self, seconds: Callable[[Training], float] = lambda run: run.step_s) -> str:
        return times(self.ratios(seconds))

    def within(self, points: float) -> bool:
        """Whether our mean accuracy is at most this many percentage points below the baseline's."""
        losses = [b.accuracy - a.accuracy for a, b in zip(self.ours, self.baseline, strict=True)]
        return 100 * statistics.mean(losses) <= points

    def accuracies(self) -> str:
        """Of the last round, such as "84.1% against 84.6%"."""
        return f"{self.ours[-1].accuracy:.1%} against {self.baseline[-1].accuracy:.1%}"


@dataclass(frozen=True)
class Context:
    """Commands run in the repository's root, under a deadline, and raise RunError if they fail.

    The full form of an experiment should take about 45 seconds. The short form only shows that it still
    runs, in a few CPU-seconds: a command that loads libtorch takes about one to start.
    """

    millrace: Millrace
    scratch: Path  # an empty folder, removed after the experiment
    short: bool
    network: Network | None = None
    measurements: list[dict[str, object]] = field(default_factory=list)  # published beside the verdict

    def record(self, settings: Settings, **values: object) -> None:
        """Keeps what a run has measured, with those of its settings that name no file."""
        kept = {key: value for key, value in settings.items() if "/" not in str(value)}
        link = {"link": self.network.rate} if self.network else {}
        self.measurements.append({"settings": kept, **link, **values})

    def linked(
        self, rate: str, hosts: int = 2, workers_per_host: int = 1, processes_per_host: int = 1
    ) -> "Context":
        """Runs each command on several hosts, over real links of a rate such as "100mbit".

        The hosts are network namespaces, which need root. `train` replaces the configuration's cluster and
        workers, and gives each worker one thread; its `settings` override these.
        """
        return replace(self, network=Network(rate, hosts, workers_per_host, processes_per_host))

    def size(self, *, full: T, short: T) -> T:
        return short if self.short else full

    @property
    def rounds(self) -> int:
        return self.size(full=3, short=1)

    def timed_steps(self, steps: int) -> dict[str, object]:
        """Settings for a run that is only timed: random images, which load at once, and little evaluation."""
        return {
            "data.name": "synthetic",
            "data.test_samples": 8,
            "train.max_steps": self.size(full=steps, short=2),
        }

    def json(self, *arguments: object, settings: Settings | None = None) -> Any:
        """The answer of `millrace ARGUMENTS --json`, for a command that prints one JSON value."""
        return json.loads(self.text(*arguments, "--json", settings=settings))

    def text(self, *arguments: object, settings: Settings | None = None) -> str:
        """What `millrace ARGUMENTS` prints to stdout."""
        overrides = [
            f"--set={key}={json.dumps(value, default=str)}" for key, value in (settings or {}).items()
        ]
        words = [*map(str, arguments), *overrides]
        if self.network is None:
            return self.millrace.output(words)
        with linked_namespaces(self.network.rate, self.network.hosts) as spaces:
            return self.millrace.output(
                words, [space for space in spaces for _ in range(self.network.processes_per_host)]
            )

    def write(self, name: str, value: object) -> Path:
        """Writes a run configuration, cluster, profile or plan to the scratch folder, as JSON."""
        path = self.scratch / name
        path.write_text(json.dumps(value, default=str))
        return path

    def train(self, config: str | Tables, settings: Settings | None = None, *flags: object) -> Training:
        """Trains a file, such as "examples/pipeline.toml", or tables. A flag is "--processes=2"."""
        file = config if isinstance(config, str) else self.write("run.json", config)
        folder = Path(tempfile.mkdtemp(dir=self.scratch), "run")
        if self.network is not None:
            settings = {
                "parallel.cluster": self.write("network.json", self.network.cluster()),
                "parallel.workers": self.network.hosts * self.network.workers_per_host,
                "parallel.threads": 1,
                "parallel.pin_threads": False,
                **(settings or {}),
            }
        self.text("train", file, "--json", "--verbose", f"--run-dir={folder}", *flags, settings=settings)
        run = Training(folder, self.millrace.log.read_text())
        self.record(settings or {}, **run.measured())
        return run

    def paired(
        self, ours: Callable[[], Training], baseline: Callable[[], Training], rounds: int | None = None
    ) -> Paired:
        """Alternates the two, for `self.rounds` rounds by default."""
        return Paired(**alternate({"ours": ours, "baseline": baseline}, rounds or self.rounds))

    def call(self, function: Callable[[], Any]) -> Any:
        """The function's result, which JSON must be able to hold, from a process of its own."""
        return call(function, self.millrace.log, self.millrace.timeout_s)


@contextmanager
def scratch_context(program: str, timeout_s: float = 600, short: bool = False) -> Iterator[Context]:
    """Yields a context with an empty cache, for a benchmark that is no experiment."""
    with tempfile.TemporaryDirectory() as folder:
        yield Context(Millrace(program, Path(folder), timeout_s), Path(folder), short)
