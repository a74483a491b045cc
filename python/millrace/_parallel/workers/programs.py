"""Loads a converted call in the processes of a cluster, and runs its phases there."""

import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from torch import Tensor

from ... import _native
from ..._convert.calls.graphs import CallGraphs
from ..._errors import Error, is_process_loss
from ..._formats.documents import PlanFile
from ..._remote.cluster import Cluster, Regrouped, Reply
from ..._remote.handle import Ref
from ..._remote.link import Command, WorkerLink, encode_batch
from .. import world
from .base import Gradients


class JoinedResult(NamedTuple):
    outputs: dict[int, list[Tensor]]
    weight_gradients: dict[str, Tensor]
    input_gradients: dict[tuple[int, int], Tensor]


def forget_with(owner: object, links: Iterable[WorkerLink], number: int) -> None:
    for link in links:
        weakref.finalize(owner, link.forgotten.append, number)


class ClusterProgram:
    """``ranks`` has the job's rank for each of the plan's. ``reads`` has the tensors of each process that
    takes part, where None is the script's. ``streamed`` and ``link_ratios`` are as in a ``DevicePlan``, and
    ``shared`` as in the command "load".
    """

    def __init__(
        self,
        cluster: Cluster,
        graphs: CallGraphs,
        plan: PlanFile,
        ranks: list[int],
        reads: Mapping[WorkerLink | None, Collection[str]],
        config: str,
        warn_of_codec: Callable[[str], None],
        streamed: Collection[str] = (),
        link_ratios: Sequence[int] = (),
        shared: Sequence[object] = (),
    ) -> None:
        self.cluster, self.warn_of_codec = cluster, warn_of_codec
        self.number, self._epoch = next(cluster.numbers), cluster.epoch
        self.links = [link for link in reads if link is not None]
        text, differentiated = graphs.native
        payload = text.encode()

        def command(link: WorkerLink | None) -> Command:
            return {
                "do": "load",
                "program": self.number,
                "config": config,
                "differentiated": differentiated,
                "plan": plan,
                "ranks": ranks,
                "tensors": sorted(reads[link]),
                "streamed": sorted(name for name in reads[link] if name in streamed),
                "link_ratios": link_ratios,
                "shared": shared,
            }

        forget_with(self, self.links, self.number)
        for link in self.links:
            link.queue(command(link), payload)
            cluster.start_asking(link)
        own = encode_batch(1, 0, False, [{**command(None), "bytes": len(payload)}], [payload])
        self.native = cluster.job.load(own)
        for link in self.links:
            cluster.reply(link)

    @property
    def is_usable(self) -> bool:
        return self._epoch == self.cluster.epoch


class ClusterCall:
    """The part of a ``PendingCall`` that does not depend on how tensors reach the worker processes."""

    def __init__(
        self,
        program: ClusterProgram,
        tensors: dict[str, Tensor],
        inputs: list[Tensor],
        seed: int,
        max_filled: int | None,
        shares: Sequence[int] = (),
    ) -> None:
        self._loaded, self._seed, self._number = program, seed, next(program.cluster.numbers)
        self._native = _native.Call(program.native, tensors, inputs, list(shares), seed, max_filled)
        self.sizes, self.runs_on_caller = self._native.sizes, program.native.runs_on_caller()
        self.traces: list[object] = []
        self._claim: dict[str, float] = {}
        forget_with(self, program.links, self._number)

    def claim_spare_memory(self, growth: float) -> None:
        self._claim = {"growth": growth, "jobs": (jobs := world.processes_on_host())}
        self._native.claim_spare_memory(growth, jobs * self._loaded.cluster.job.processes_on_host())

    def live_shares(self) -> tuple[float, float]:
        return self._native.live_shares()

    def _queue_start(
        self, link: WorkerLink, tensors: dict[str, Ref], inputs: list[Ref], **others: object
    ) -> None:
        command = {"do": "call", "call": self._number, "program": self._loaded.number, "sizes": self.sizes}
        link.queue(command | {"seed": self._seed, "tensors": tensors, "inputs": inputs} | others)

    def _run_everywhere(
        self,
        phase: _native.Phase,
        gradients: Gradients,
        arguments: Mapping[WorkerLink, Command],
        result_of: Callable[[WorkerLink, Reply], JoinedResult],
    ) -> list[JoinedResult]:
        """Returns each process's result, the script's first. ``arguments`` complete the command "run"."""
        program, cluster = self._loaded, self._loaded.cluster
        for link in program.links:
            link.flush()
        command = {"do": "run", "call": self._number, "phase": int(phase), **self._claim}
        failures: list[Exception] = []
        self.traces = []
        try:
            requests = {
                link.process: link.single_request({**command, **arguments[link]}) for link in program.links
            }
            own = cluster.job.run(requests, self._native, phase, gradients)
        except Error as error:
            if is_process_loss(error):
                raise cluster.regroup(error) from None
            failures.append(error)
        parts, codec_warnings = [], []
        for link in program.links:
            try:
                reply = cluster.reply(link)
                (answer,) = reply.answers
                parts.append(result_of(link, reply))
                self.traces.append(answer["trace"])
                codec_warnings.append(answer["codec_warning"])
            except Regrouped:
                raise
            except Exception as error:
                failures.append(error)
        if failures:
            raise next(filter(_is_loss, failures), failures[0])
        for warning in (own.codec_warning, *codec_warnings):
            program.warn_of_codec(warning)
        self.traces.append(_native.last_phase_trace(self._native))
        return [JoinedResult(own.outputs, own.weight_gradients, own.input_gradients), *parts]


def _is_loss(failure: Exception) -> bool:
    return isinstance(failure, Error) and is_process_loss(failure)
