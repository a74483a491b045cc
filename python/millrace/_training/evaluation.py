"""An evaluation: the loss from the workers, and the user's metrics from their predictions."""

from collections.abc import Iterator, Mapping
from typing import Any

from .. import _native
from .._convert.module.batch import split_batch, without_targets
from .._errors import Error
from .._reports.events import Event, parse_event
from .._script.devices import device_of, moved
from .data.data import Batches
from .metrics import Metrics
from .run import Run
from .shards import check_same_data, open_stream


class Evaluation:
    def __init__(self, run: Run, batches: Batches, metrics: Metrics) -> None:
        self._run, self._batches, self._metrics = run, batches, metrics
        if metrics.names and batches.is_local:
            raise Error(
                "metrics need all test data in process 0, not local batches; give the whole data set to a "
                "DataLoader with a DistributedSampler",
                code="unsupported",
            )
        if metrics.names:
            batches.make_repeatable()
        self._example = None
        if not (batches.is_local and run.started):  # a shard may be empty
            self._example = batches.peek()
            batches.forget_peek(was_read_before=run.position.epoch > 0)
        self._values: dict[str, Any] | None = None
        self.stream = open_stream(run, batches, "evaluate", self._on_pause, alone=bool(metrics.names))

    def convert(self) -> None:
        self._run.start(self._example, self._batches.explaining_errors)
        with self._run.workers():
            check_same_data(self._run, self._batches, 0)
            if self._batches.is_local:  # the processes agree on the graphs while they read
                self._run.converted.graphs.drop_changed("evaluate")
            else:
                with self._batches.explaining_errors():
                    self._run.backend.prepare_evaluation(self._example)

    def add_metrics(self, event: Event) -> None:
        """Adds the user's metrics. This reads the data a second time, with the same random numbers."""
        self._values = {}
        if self._metrics.names:
            self._batches.position.rewind(keep_workers=True)
            with self._run.link.user():  # a metric may read the model
                self._values = self._metrics.compute(self._predictions())
        event.update(self._values)

    def run(self) -> dict[str, Any]:
        self.convert()
        with self._run.workers(), self._run.handling(eval=self.add_metrics):
            event = parse_event(self._run.engine.call(_native.Trainer.evaluate, self.stream))
            if self._values is None and self._run.leads:  # within on_eval there is no further event
                self.add_metrics(event)
        accuracy = {"accuracy": event.accuracy} if event.predictions else {}
        return {"loss": event.loss} | accuracy | (self._values or {})

    def _on_pause(self, batch: object) -> bool:
        return self._run.backend.evaluate(batch, self.stream.own_sums)

    def _predictions(self) -> Iterator[tuple[object, object, int]]:
        for batch in map(self._run.backend.columns.adapt, self._batches.epoch(0, 0)):
            inputs = without_targets(batch, self._run.loss)
            if self._run.loss is not None:
                target = split_batch(batch, has_target=True)[1]
            else:
                target = batch.get("labels", batch) if isinstance(batch, Mapping) else batch
            output = self._run.predict(inputs if self._run.backend.columns.suffice(inputs) else batch)
            yield output, moved(target, device_of(self._run.model)), self._run.eager.samples(batch)
