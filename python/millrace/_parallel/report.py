"""Tells the user where calls run: once when it happens, and in ``explain``."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from torch import Tensor

from .._convert.calls.graphs import CallGraphs
from .._errors import Error, warn
from .layout import CallPlan


@dataclass(frozen=True, repr=False)
class Explanation:
    """The result of ``millrace.explain``. Prints as a table.

    It describes the calls with gradients enabled, or the others if there were none.

    Attributes:
        stages: The pipeline stages of the plan that did the most work; 0 before the first such call.
        replicas: The replicas of its most replicated stage.
        microbatches: Its microbatches per call and replica.
        calls: The number of calls.
        conversions: How often a call of any kind needed a new conversion.
        native_share: The share of their forward FLOPs that ran on Millrace's workers.
        fallbacks: The reasons why calls ran in Python, by the name of the module; the model's is ``""``.
    """

    stages: int
    replicas: int
    microbatches: int
    calls: int
    conversions: int
    native_share: float
    fallbacks: dict[str, str]
    _table: str

    def __repr__(self) -> str:
        return self._table


@dataclass
class _Work:
    """The FLOPs of a call in Python are estimated from its input elements and those of converted calls."""

    calls: int = 0
    plans: Counter[CallPlan] = field(default_factory=Counter)
    flops: Counter[str] = field(default_factory=Counter)  # by submodule, as the next two
    native_elements: Counter[str] = field(default_factory=Counter)
    python_elements: Counter[str] = field(default_factory=Counter)
    repeated_flops: int = 0

    def native_share(self) -> float:
        converted = self.flops.total()
        if not converted:
            return 0.0
        rates = {path: flops / self.native_elements[path] for path, flops in self.flops.items()}
        python = sum(
            rates.get(path, max(rates.values())) * count for path, count in self.python_elements.items()
        )
        return (converted - self.repeated_flops) / (converted + python)


class Report:
    def __init__(self, name: str, forbids_fallback: bool, verbose: bool) -> None:
        self.forbids_fallback = forbids_fallback
        self._name, self._verbose = name, verbose
        self._work = {True: _Work(), False: _Work()}  # with and without gradients
        self._fallbacks: dict[str, list[str]] = defaultdict(list)
        self._said: set[str] = set()
        self._notes: list[str] = []
        self._causes: list[str] = []  # of the conversions

    def _title(self, path: str) -> str:
        return f"{self._name}.{path}" if path else self._name

    def _say_once(self, path: str, text: str) -> None:
        line = f"millrace: {self._title(path)}: {text}"
        if self._verbose and line not in self._said:
            self._said.add(line)
            print(line, flush=True)

    def converting(self, path: str, cause: str) -> None:
        self._say_once(path, "converting")
        self._causes.append(cause)

    def planned(self, path: str, graphs: CallGraphs, plan: CallPlan, trains: bool) -> None:
        if trains or not self._work[True].calls:
            self._say_once(path, _summary(plan))
        note = plan.note
        if graphs.mixes_samples and plan.replicas * plan.fields["microbatches"] > 1:
            note = (
                "this layout divides the batch, so batch norm uses each part's statistics and the results "
                "differ from PyTorch's; leave out replicas and microbatches to keep them"
            )
        if note and (note := f"{self._title(path)}: {note}") not in self._notes:
            self._notes.append(note)
            warn(f"millrace: {note}")

    def count_native(
        self, path: str, inputs: Sequence[Tensor], trains: bool, flops: int, plan: CallPlan
    ) -> None:
        work = self._work[trains]
        work.calls += 1
        work.plans[plan] += flops or 1
        work.flops[path] += flops or 1
        work.native_elements[path] += _elements(inputs)

    def count_python(self, path: str, inputs: Sequence[Tensor], trains: bool) -> None:
        self._work[trains].calls += 1
        self._work[trains].python_elements[path] += _elements(inputs)

    def count_repeated(self, flops: int) -> None:
        self._work[True].repeated_flops += flops

    def check_fallback(self, path: str, reason: str) -> None:
        if self.forbids_fallback:
            message = f"{self._title(path)} would run in Python: {reason}"
            raise Error(message, code="unsupported", key="train.fallback")

    def fallback(self, path: str, reason: str, seconds: float) -> None:
        if reason not in self._fallbacks[path]:
            self._fallbacks[path].append(reason)
            warn(
                f"millrace: {self._title(path)} runs in Python for such calls, without pipeline or replicas "
                f"(this one cost {seconds:.2g} s): {reason}"
            )

    def explanation(self) -> Explanation:
        work = self._work[self._work[True].calls > 0]
        share, layout = work.native_share(), (0, 0, 0)
        rows = [("model", self._name)]
        for plan, _ in work.plans.most_common(1):
            stages = plan.fields["stages"]
            layout = (len(stages), plan.replicas, plan.fields["microbatches"])
            rows.append(("plan", _summary(plan)))
            for index, stage in enumerate(stages):
                layers = " .. ".join(dict.fromkeys([stage["layers"][0], stage["layers"][-1]]))
                rows.append((f"stage {index}", f"{layers} on worker {', '.join(map(str, stage['ranks']))}"))
        rows.append(("calls", f"{work.calls}, with {share:.0%} of their forward FLOPs on Millrace's workers"))
        rows += [
            ("in Python", f"{self._title(path)}: {why}")
            for path, each in self._fallbacks.items()
            for why in each
        ]
        if again := Counter(self._causes[1:]).most_common(3):
            rows.append(
                ("converted", "again for " + ", ".join(f"{cause} ({count}x)" for cause, count in again))
            )
        rows += [("note", note) for note in self._notes]
        fallbacks = {path: "\n".join(reasons) for path, reasons in self._fallbacks.items()}
        return Explanation(
            *layout,
            work.calls,
            len(self._causes),
            share,
            fallbacks,
            "\n".join(f"{a:<11}{b}" for a, b in rows),
        )


def _elements(inputs: Sequence[Tensor]) -> int:
    return max([1, *(tensor.numel() for tensor in inputs if isinstance(tensor.numel(), int))])


def _summary(plan: CallPlan) -> str:
    def counted(number: int, word: str, ending: str = "s") -> str:
        return f"{number} {word}{ending * (number != 1)}"

    fields = plan.fields
    text = (
        f"{counted(len(fields['stages']), 'stage')} x {counted(plan.replicas, 'replica')} x "
        f"{counted(fields.get('threads', 1), 'thread')}, "
        f"{counted(fields['microbatches'], 'microbatch', 'es')}, "
        f"schedule {fields['schedule']}"
    )
    return text if fields["recompute"] == "none" else f"{text}, activation checkpointing"
