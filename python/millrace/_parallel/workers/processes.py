"""Workers in local processes, for ``processes=N``.

They are the worker processes of ``millrace run``, and get its commands. The weights stay the script's own
tensors, in memory that all share. No worker process runs Python, so a call with an operator of
``torch.library`` runs in the script.
"""

import json
import math
from collections.abc import Mapping

from torch import Tensor
from torch.nn import Module

from ... import _native
from ..._convert.calls.graphs import CallGraphs
from ..._remote.cluster import LocalCluster, Reply
from ..._remote.handle import Ref, View
from ..._remote.link import WorkerLink
from ..layout import CallPlan, Layout
from ..reporting.timeline import Lane
from .base import Gradients, Workers
from .programs import ClusterCall, ClusterProgram, JoinedResult
from .shared_memory import Outbox, Segment, SharedWeights


class _Connection:
    """A cluster with its shared memory. Each worker process writes its results into an inbox of its own."""

    def __init__(self, layout: Layout, weights: SharedWeights) -> None:
        processes = max(layout.processes, math.ceil(layout.workers / _native.RANKS_PER_PROCESS))
        self.cluster = cluster = LocalCluster(processes, layout.runner_config, layout.timeout_s)
        self.outbox, self.inboxes = Outbox(weights), {link: Segment() for link in cluster.links}
        for segment in (weights.segment, self.outbox.segment, *self.inboxes.values()):
            segment.number = next(cluster.numbers)
        for link, inbox in self.inboxes.items():
            link.queue(weights.segment.map_command())
            link.queue(inbox.map_command())
        self.map_outbox()
        self.ranks = [  # in the job, of each worker
            process * _native.RANKS_PER_PROCESS + index
            for process in range(processes)
            for index, _ in enumerate(_native.ranks_of_process(layout.workers, processes, process))
        ]

    def map_outbox(self) -> None:
        for link in self.cluster.links:
            link.queue(self.outbox.segment.map_command(copies=True))


class ProcessWorkers(Workers):
    def __init__(self, layout: Layout, model: Module) -> None:
        super().__init__(layout, model)
        self._weights: SharedWeights | None = SharedWeights(model)
        self._connection: _Connection | None = None

    def load(
        self, graphs: CallGraphs, tensors: dict[str, Tensor], plan: CallPlan, weights: Mapping[str, Tensor], /
    ) -> "ProcessProgram":
        assert self._weights is not None
        try:
            self._connection = self._connection or _Connection(self._layout, self._weights)
            return ProcessProgram(self, self._connection, graphs, plan, self._layout.runner_config)
        except BaseException:  # some replies may be unread
            self.stop()
            raise

    def stop(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.cluster.epoch += 1
            connection.cluster.close()
        if self.is_closed:
            self._weights = None

    def return_weights(self) -> None:
        if self._weights is not None:
            self._weights.move_back()


class ProcessProgram(ClusterProgram):
    def __init__(
        self,
        workers: ProcessWorkers,
        connection: _Connection,
        graphs: CallGraphs,
        plan: CallPlan,
        config: str,
    ) -> None:
        self.workers, self.connection = workers, connection
        cluster, fields, tables = connection.cluster, plan.fields, json.loads(config)
        tables["parallel"]["threads"] = fields.get("threads", 1)
        ranks = connection.ranks[: fields["workers"]]
        used = {
            ranks[rank] // _native.RANKS_PER_PROCESS for stage in fields["stages"] for rank in stage["ranks"]
        }
        links = [None, *(link for link in cluster.links if link.process in used)]
        reads = dict.fromkeys(links, tuple(each["name"] for each in graphs.manifest["tensors"]))
        super().__init__(cluster, graphs, fields, ranks, reads, json.dumps(tables), workers.warn_of_codec)
        self.lanes = {
            own: Lane(
                rank,
                [index for index, stage in enumerate(fields["stages"]) if rank in stage["ranks"]],
                "",
                False,
            )
            for rank, own in enumerate(ranks)
        }

    def start(
        self, tensors: dict[str, Tensor], inputs: list[Tensor], seed: int, max_filled: int | None
    ) -> "ProcessCall":
        return ProcessCall(self, tensors, inputs, seed, max_filled)


class ProcessCall(ClusterCall):
    """A ``PendingCall`` in local processes. They get its tensors with the first phase."""

    def __init__(
        self,
        program: ProcessProgram,
        tensors: dict[str, Tensor],
        inputs: list[Tensor],
        seed: int,
        max_filled: int | None,
    ) -> None:
        super().__init__(program, tensors, inputs, seed, max_filled)
        self.lanes: Mapping[int, Lane] = program.lanes
        self._program = program
        self._unsent: tuple[dict[str, Tensor], list[Tensor]] | None = tensors, inputs

    def run(self, phase: _native.Phase, gradients: Gradients) -> JoinedResult:
        program, connection = self._program, self._program.connection
        outbox, unsent, self._unsent = connection.outbox, self._unsent, None
        with program.workers.stopping_if_broken():
            tensors, inputs = unsent or ({}, [])
            refs = {name: outbox.ref(each) for name, each in tensors.items()}, list(map(outbox.ref, inputs))
            seeds = [[None if each is None else outbox.ref(each) for each in part] for part in gradients]
            if outbox.write():
                connection.map_outbox()
            for link in program.links if unsent else ():
                self._queue_start(link, *refs)
            arguments = {
                link: {"gradients": seeds, "into": inbox.number} for link, inbox in connection.inboxes.items()
            }
            return _joined(*self._run_everywhere(phase, gradients, arguments, self._result_of))

    def _result_of(self, link: WorkerLink, reply: Reply) -> JoinedResult:
        """Returns views of the worker process's inbox, which its next phase overwrites."""
        (answer,) = reply.answers

        def tensor(ref: Ref) -> Tensor:
            view = View.in_ref(ref)
            return self._program.connection.inboxes[link].tensor(view.begin, view.dtype, view.shape)

        return JoinedResult(
            {index: list(map(tensor, refs)) for index, refs in answer["outputs"]},
            {name: tensor(ref) for name, ref in answer["weights"].items()},
            {(index, part): tensor(ref) for index, part, ref in answer["inputs"]},
        )


def _joined(own: JoinedResult, *others: JoinedResult) -> JoinedResult:
    """Adds the other processes' results to the script's, in their order."""
    for part in others:
        own.outputs.update(
            {index: [each.clone() for each in tensors] for index, tensors in part.outputs.items()}
        )
        for name, term in part.weight_gradients.items():
            earlier = own.weight_gradients.get(name)
            own.weight_gradients[name] = term.clone() if earlier is None else earlier.add_(term)
        for key, term in part.input_gradients.items():
            earlier = own.input_gradients.get(key)
            own.input_gradients[key] = term.clone() if earlier is None else earlier + term
    return own
