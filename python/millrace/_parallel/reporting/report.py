"""Tells the user where calls run: once when it happens, and in ``explain``."""

import os
import re
import sys
import textwrap
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from torch import Tensor

from ..._convert.calls.graphs import CallGraphs
from ..._convert.rejection import module_name, without_advice
from ..._errors import Error, invalid, warn
from ..._launch.hosts import StartedHosts
from ..._wording import counted
from ..layout import CallPlan, elements
from .page import PageSource
from .timeline import Timeline

FASTER_IN_PYTHON = "that is faster on this machine; give a layout to use the workers"
TOO_SLOW_TO_CONVERT = "converting its many small operators would not pay; give a layout to use the workers"
_NEARLY_ALL = 0.9  # of the FLOPs; rewriting the model would gain little
_MAX_ROWS = 8  # of one kind


@dataclass(frozen=True, repr=False)
class Explanation:
    """The result of ``millrace.explain``. Prints as a table, and shows its report in a notebook.

    It describes the calls with gradients enabled, or the others if there were none. The table also has a
    row for those without gradients.

    Attributes:
        stages: The pipeline stages of the current plan that did the most work; 0 before the first such call.
        replicas: The replicas of its most replicated stage.
        microbatches: Its microbatches per call and replica.
        calls: The number of calls.
        conversions: How often a call of any kind needed a new conversion.
        native_share: The share of their forward FLOPs that ran on Millrace's workers. It counts matrix
            products, convolutions, attention and recurrent layers. Those in Python are partly estimated.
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
    _source: PageSource = field(default=PageSource(), compare=False)
    _plan: str = field(default="", compare=False)
    _transfers: str = field(default="", compare=False)

    def save_plan(self, path: str | os.PathLike[str] = "plan.json") -> Path:
        """Writes a parallelized module's plan, for use as ``parallel={"plan": path}``. Returns its path."""
        if not self._plan:
            raise invalid("there is no plan, because no call has run on Millrace's workers")
        Path(path).write_text(self._plan, encoding="utf-8")
        return Path(path)

    def save_transfers(self, path: str | os.PathLike[str] = "transfers.json") -> Path:
        """Writes a trace of the messages between hosts in the last measured steps, and returns its path."""
        if not self._transfers:
            raise invalid("no transfers have been measured; that takes a few training steps across hosts")
        Path(path).write_text(self._transfers, encoding="utf-8")
        return Path(path)

    def save_report(self, path: str | os.PathLike[str] = "report.html") -> Path:
        """Writes a web page that needs no other file, and returns its path.

        For a parallelized module it has the timeline by host and each worker's times, from the last 32
        calls before ``explain``. For a ``Trainer`` it is the report of its run folder.
        """
        Path(path).write_text(self._source.page(self._table), encoding="utf-8")
        return Path(path)

    def _repr_html_(self) -> str:
        return self._source.notebook_cell(self._table)

    def __repr__(self) -> str:
        return self._table


class HostRows(NamedTuple):
    """What a model's hosts have measured, and what limits its step."""

    rows: Sequence[tuple[str, str]] = ()
    conclusion: str = ""
    transfers: str = ""  # a trace


@dataclass
class _Work:
    """Adds up where calls ran. FLOPs in Python are estimated by input size, from those of converted calls.

    Around blocks they are counted in some calls, and estimated from the last count in the others.
    """

    calls: int = 0
    plans: Counter[CallPlan] = field(default_factory=Counter)
    flops: Counter[str] = field(default_factory=Counter)  # by submodule, as the next two
    native_elements: Counter[str] = field(default_factory=Counter)
    python_elements: Counter[str] = field(default_factory=Counter)
    repeated_flops: int = 0
    blocks: Counter[str] = field(default_factory=Counter)  # FLOPs, by the chain's description
    paths: dict[CallPlan, Sequence[str]] = field(default_factory=dict)  # of the blocks that last used a plan
    around_calls: Counter[str] = field(default_factory=Counter)
    around_rates: dict[str, float] = field(default_factory=dict)
    around_elements: int = 0
    around_flops: float = 0

    def total(self) -> float:
        rates = {path: flops / self.native_elements[path] for path, flops in self.flops.items()}
        mixed = self.blocks.total() + self.around_flops
        usual = max([*rates.values(), mixed / (self.around_elements or 1)])
        python = sum(rates.get(path, usual) * count for path, count in self.python_elements.items())
        return self.flops.total() + mixed + python

    def native_share(self) -> float:
        return max(0, self.flops.total() + self.blocks.total() - self.repeated_flops) / (self.total() or 1)

    def main_plan(self) -> CallPlan | None:
        """Returns the most used plan of the layout that did the most work, of those that still hold."""
        plans = [plan for plan in self.plans if not plan.is_replaced] or list(self.plans)
        layouts = Counter[tuple[int, int, int]]()
        for plan in plans:
            layouts[_layout(plan)] += self.plans[plan]
        return max(plans, key=lambda plan: (layouts[_layout(plan)], self.plans[plan]), default=None)


class Report:
    """``copies`` is the number of a launcher's processes that each train the whole model."""

    def __init__(self, name: str, forbids_fallback: bool, verbose: bool, copies: int = 1) -> None:
        self.forbids_fallback = forbids_fallback
        self.warns = True  # about calls that run in Python
        self.is_called = False
        self.timeline = Timeline()
        self.hosts: StartedHosts | None = None  # whose supervisor tells the user of long phases
        self.describe_hosts: Callable[[], HostRows] = HostRows
        self._name, self.verbose, self._copies = name, verbose, copies
        self._work = {True: _Work(), False: _Work()}  # with and without gradients
        self._fallbacks: dict[str, list[str]] = defaultdict(list)
        self._said: set[str] = set()
        self._notes: list[str] = []
        self._conversions, self._again = Counter[str](), Counter[str]()  # by submodule, and by cause

    def _title(self, path: str) -> str:
        return f"{self._name}.{path}" if path else self._name

    def _say_once(self, path: str, text: str) -> None:
        line = f"millrace: {self._title(path)}: {text}"
        if self.verbose and line not in self._said:
            self._said.add(line)
            _print_line(line)

    def say(self, text: str) -> None:
        if self.verbose:
            _print_line(f"millrace: {text}")

    def set_phase(self, phase: str) -> None:
        """Names what the present call is doing. An empty text ends that."""
        if self.hosts is not None:
            self.hosts.set_phase(phase)

    def forget_hosts(self) -> None:
        """Keeps their last description, and no reference to them."""
        last = self.describe_hosts()
        self.hosts, self.describe_hosts = None, lambda: last

    def say_copies(self) -> None:
        if self._copies > 1:
            self._say_once("", _describe_copies(self._copies))

    def say_table(self, rows: Sequence[tuple[str, str]]) -> None:
        self.say(f"{self._name}: placement\n{textwrap.indent(table(rows), '  ')}")

    def converting(self, path: str, cause: str, is_block: bool) -> None:
        self._say_once(*(("", "converting its blocks") if is_block else (path, "converting")))
        self.set_phase("converting the model")
        self._again.update([cause] if path in self._conversions else [])
        self._conversions[path] += 1
        self.timeline.note_extra_work()

    def planned(self, path: str, graphs: CallGraphs, plan: CallPlan, is_block: bool) -> None:
        self.timeline.note_new_plan()
        path, note = ("", "") if is_block else (path, plan.note)
        if graphs.mixes_samples and plan.normalizes_parts:
            note = (
                "your keys divide the batch, so batch norm uses each part's statistics; to match PyTorch, "
                "leave microbatches and microbatch_size unset"
            )
        self.warn_once(path, note)

    def note(self, text: str) -> None:
        """Prints it, and keeps it for the explanation."""
        self._notes.append(text)
        self._say_once("", text)

    def warn_once(self, path: str, note: str) -> None:
        if note and (note := f"{self._title(path)}: {note}") not in self._notes:
            self._notes.append(note)
            warn(f"millrace: {note}")

    def count_native(
        self, path: str, inputs: Sequence[Tensor], trains: bool, flops: int, plan: CallPlan
    ) -> None:
        work = self._work[trains]
        if trains or not self._work[True].calls:
            self._say_once(path, _summary(plan))
        work.calls += 1
        work.plans[plan] += flops or 1
        work.flops[path] += flops or 1
        work.native_elements[path] += elements(inputs)

    def count_python(self, path: str, inputs: Sequence[Tensor], trains: bool) -> None:
        self._work[trains].calls += 1
        self._work[trains].python_elements[path] += elements(inputs)

    def count_blocks(self, paths: Sequence[str], trains: bool | None, flops: int, plan: CallPlan) -> None:
        if trains is not None:
            work = self._work[trains]
            work.plans[plan] += flops
            work.paths[plan] = paths
            names = list(dict.fromkeys(map(_pattern, paths)))
            work.blocks[f"{span(names)}: {_summary(plan)}"] += flops

    def measures(self, path: str, trains: bool) -> bool:
        """Whether to count the FLOPs of the next call around blocks, which slows its operators."""
        calls = self._work[trains].around_calls[path]
        return calls.bit_count() <= 1 or calls % 64 == 0

    def count_around_blocks(
        self, path: str, inputs: Sequence[Tensor], trains: bool, flops: int | None
    ) -> None:
        work, size = self._work[trains], elements(inputs)
        if flops is not None:
            work.around_rates[path] = flops / size
        work.calls += 1
        work.around_calls[path] += 1
        work.around_elements += size
        work.around_flops += work.around_rates[path] * size

    def count_repeated(self, flops: int) -> None:
        self._work[True].repeated_flops += flops

    def check_fallback(self, path: str, reason: str) -> None:
        if self.forbids_fallback:
            message = f"{self._title(path)} would run in Python: {reason}"
            raise Error(message, code="unsupported", key="train.fallback")

    def note_fallback(self, path: str, reason: str) -> bool:
        """Records why a call ran in Python, and returns whether that reason is new."""
        reason = reason.replace(module_name(""), "its forward") if path else reason
        if reason in self._fallbacks[path]:
            return False
        is_new = without_numbers(reason) not in map(without_numbers, self._fallbacks[path])
        self._fallbacks[path] += [reason] if is_new else []
        return is_new

    def mismatch(self, path: str, reason: str) -> None:
        self.note_fallback(path, reason)
        self._said.add(reason)
        consequence = "runs in Python from now on, and earlier results may be wrong"
        warn(f"millrace: {self._title(path)} {consequence}: {reason}")

    def fallback(
        self, path: str, reason: str, seconds: float, has_blocks: bool = False, is_uncompiled: bool = False
    ) -> None:
        """Tells of a call in Python, once per reason. ``is_uncompiled``: compiled code now runs eagerly."""
        if not self.note_fallback(path, reason) or not self.warns or reason in self._said:
            return
        if reason in (FASTER_IN_PYTHON, TOO_SLOW_TO_CONVERT):
            self._say_once(path, f"runs in Python: {reason}")
            return
        cost = f"without pipeline or replicas (this one cost {seconds:.2g} s)"
        if has_blocks:
            work = self._described
            cost = (
                f"around blocks on Millrace's workers ({work.native_share():.0%} of the FLOPs so far; "
                f"millrace.explain lists them){' and without torch.compile' * is_uncompiled}"
            )
            reason = without_advice(reason) if work.native_share() >= _NEARLY_ALL else reason
        warn(f"millrace: {self._title(path)} runs in Python for such calls, {cost}: {reason}")

    def warn_if_unused(self) -> None:
        """Warns if the model was never called. Call it when the model is dropped or the script ends."""
        if self.warns and not self.is_called:
            warn(
                f"millrace: parallelize had no effect, because this {self._name} was never called; "
                "a library may have trained a copy, or torch.compile may have inlined it"
            )

    def main_plan(self) -> CallPlan | None:
        return self._described.main_plan()

    @property
    def has_calls(self) -> bool:
        return self._described.calls > 0

    @property
    def has_trained(self) -> bool:
        return self._work[True].calls > 0

    @property
    def _described(self) -> _Work:
        return self._work[self.has_trained]

    def explanation(self) -> Explanation:
        work = self._described
        share, layout = work.native_share(), (0, 0, 0)
        rows = [("model", self._name)]
        rows += [("processes", _describe_copies(self._copies))] if self._copies > 1 else []
        if (plan := work.main_plan()) is not None:
            stages, layout = plan.fields["stages"], _layout(plan)
            rows.append(("plan", _summary(plan)))
            rows += [("note", plan.note)] if plan.note and plan in work.paths else []
            rows += plan.details
            for index, stage in enumerate([] if plan.details else stages):
                layers = [_layer_name(name, work.paths.get(plan, [])) for name in stage["layers"]]
                rows.append(stage_row(index, layers, stage["ranks"]))
            kept = ", and activations in spare memory" if plan.growth else ""
            rows += [("memory", plan.memory + kept)] if plan.memory else []
        rows.append(("calls", f"{work.calls}, with {share:.0%} of their forward FLOPs on Millrace's workers"))
        if (other := self._work[False]) is not work and other.calls:
            rows.append(
                ("no_grad", f"{counted(other.calls, 'call')}, with {other.native_share():.0%} on the workers")
            )
        for blocks, flops in work.blocks.most_common(_MAX_ROWS):
            rows.append(("on workers", f"{blocks} ({flops / work.total():.0%})"))
        rows += dict.fromkeys(
            ("in Python", f"{self._title(_pattern(path))}: {without_advice(why)}")
            for path, each in sorted(self._fallbacks.items())
            for why in each
        )
        if again := self._again.most_common(3):
            rows.append(
                ("converted", "again for " + ", ".join(f"{cause} ({count}x)" for cause, count in again))
            )
        of_hosts, conclusion, transfers = self.describe_hosts()
        rows += [*of_hosts, *(("note", note) for note in self._notes)]
        rows += [("limit", conclusion)] if conclusion else []
        fallbacks = {path: "\n".join(reasons) for path, reasons in self._fallbacks.items()}
        source = PageSource(self._name, self.timeline.calls(self.has_trained), conclusion=conclusion)
        conversions, document = self._conversions.total(), plan.document if plan else ""
        return Explanation(
            *layout, work.calls, conversions, share, fallbacks, table(rows), source, document, transfers
        )


def _print_line(text: str) -> None:
    """Replaces a progress bar that a terminal shows. The bar's next update draws it again."""
    is_terminal = getattr(sys.stdout, "isatty", bool)()
    print("\r\x1b[K" * is_terminal + text, flush=True)


def table(rows: Sequence[tuple[str, str]]) -> str:
    return "\n".join(f"{title:<11}{text}" for title, text in rows)


def stage_row(index: int, layers: Sequence[str], ranks: Sequence[int]) -> tuple[str, str]:
    return f"stage {index}", f"{span(layers)} on worker {', '.join(map(str, ranks))}"


def without_numbers(reason: str) -> str:
    """Removes the numbers, so that reasons that differ only in a size or a block's index are equal."""
    return re.sub(r"\d+", "", reason)


def _layout(plan: CallPlan) -> tuple[int, int, int]:
    return plan.stages, plan.replicas, plan.fields["microbatches"]


def _pattern(path: str) -> str:
    """Replaces the indices in a path by ``*``, so that all blocks of a list have the same."""
    return re.sub(r"(?<=\.)\d+(?=\.|$)", "*", path)


def span(names: Sequence[str]) -> str:
    return " .. ".join(dict.fromkeys([names[0], names[-1]]))


def _layer_name(name: str, paths: Sequence[str]) -> str:
    """Puts a block's path into the name of its layer, which holds only its position in the chain."""
    if len(paths) == 1:
        return paths[0] if name == "model" else f"{paths[0]}.{name}"
    return re.sub(r"^\d+", lambda found: "".join(paths[int(found[0]) :][:1]) or found[0], name)


def _describe_copies(copies: int) -> str:
    return (
        f"each of {copies} processes holds the whole model, with all its stages, and they average gradients; "
        "to divide the model among them, start the script with `millrace run`"
    )


def _summary(plan: CallPlan) -> str:
    fields, parts = plan.fields, plan.fields.get("split_parts", 1)
    text = (
        f"{counted(plan.stages, 'stage')} x {counted(plan.replicas, 'replica')} x "
        f"{counted(parts, 'sequence part') + ' x ' if parts > 1 else ''}"
        f"{counted(fields.get('threads', 1), 'thread')}, "
        f"{counted(fields['microbatches'], 'microbatch')}, "
        f"schedule {fields['schedule']}"
    )
    when = " if memory is short" if plan.growth else ""
    return text if fields["recompute"] == "none" else f"{text}, activation checkpointing{when}"
