"""Runs a manifest's graphs natively for the checks, holding the weights and gradients of one layer."""

import contextlib
import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from ... import _native
from ..ir.model_format import GraphEntry, Manifest, graphs_of, tensors_read
from ..module import stand_ins
from ..weights.weights import Weights
from .outcome import Outcome

Gradients = list[Tensor | None]


@dataclass
class _Pass:
    """What one microbatch's forward pass through a layer started from."""

    microbatch: _native.Microbatch
    previous: list[Tensor]
    buffers: dict[str, Tensor]


class LayerRunner:
    """``native`` was made of ``manifest`` and ``tensors``, which may be stand-ins or mapped from files.

    The backward pass repeats each layer's forward pass, because what that saves may be copies of weights.
    The ``skipped`` layers pass their inputs on.
    """

    def __init__(
        self,
        native: _native.Model,
        manifest: Manifest,
        tensors: Mapping[str, Tensor],
        in_files: bool = False,
        device: torch.device | str = "cpu",
        skipped: Collection[int] = (),
    ) -> None:
        self.native, self._manifest, self._in_files, self._device = native, manifest, in_files, str(device)
        self._stand_ins = {name: each for name, each in tensors.items() if stand_ins.is_stand_in(each)}
        self._tensors, self._skipped = tensors, skipped
        self._passes: list[list[_Pass]] = []  # by layer and microbatch

    @contextlib.contextmanager
    def _loaded(self, graphs: Iterable[GraphEntry], parameters: Iterable[str] = ()) -> Iterator[None]:
        names = set(parameters).union(*map(tensors_read, graphs))
        own = {name: self._stand_ins[name] for name in names & self._stand_ins.keys()}
        self.native.rebind({name: stand_ins.load(each) for name, each in own.items()})
        try:
            yield
        finally:
            self.native.rebind(own)
            for name in names & self._tensors.keys():
                stand_ins.release_pages(self._tensors[name])
            if self._in_files:
                stand_ins.release_files()

    def layer(self, index: int) -> contextlib.AbstractContextManager[None]:
        """Gives ``native`` the values of the tensors that this layer reads."""
        entry = self._manifest["layers"][index]
        return self._loaded(graphs_of(entry), entry["parameters"])

    def microbatches(self, inputs: list[Tensor], parts: Sequence[int]) -> list[_native.Microbatch]:
        """Divides a batch into parts with these numbers of samples."""
        with self._loaded([self._manifest["statistics"]]):
            return [self.native.microbatch(inputs, sum(parts[:k]), count) for k, count in enumerate(parts)]

    def forward(
        self, microbatches: Sequence[_native.Microbatch], buffers: dict[str, Tensor]
    ) -> list[list[Tensor]]:
        """Returns the outputs of each microbatch. They update ``buffers`` in turn."""
        values: list[list[Tensor]] = [[] for _ in microbatches]
        self._passes = []
        for index, entry in enumerate(self._manifest["layers"]):
            self._passes.append([])
            if index in self._skipped:
                continue
            with self.layer(index):
                for k, microbatch in enumerate(microbatches):
                    before = {name: buffers[name].clone() for name in entry["buffers"]}
                    self._passes[index].append(_Pass(microbatch, values[k], before))
                    values[k] = self.native.forward(
                        index, microbatch, values[k], buffers, 0, 0, self._device
                    )[0]
        return values

    def backward(self, seeds: Sequence[Gradients], result: Outcome) -> list[dict[str, Tensor]]:
        """Adds the weights' gradients to ``result``, given those of each microbatch's outputs.

        Returns each microbatch's gradients of the model's inputs, under names such as "input 1".
        """
        flowing, of_inputs = list(seeds), [dict[str, Tensor]() for _ in seeds]
        while self._passes:
            passes, index = self._passes.pop(), len(self._passes)
            if index in self._skipped:
                continue
            sums: dict[str, Tensor] = {}
            with self.layer(index):
                for k, each in enumerate(passes):
                    flowing[k], sums = self._layer_backward(index, each, flowing[k], sums)
                    for name in sums.keys() - self._manifest["layers"][index]["parameters"]:
                        of_inputs[k][name] = sums.pop(name) + of_inputs[k].get(name, 0)
            for name in list(sums):
                result.add_gradient(name, sums.pop(name))
        return of_inputs

    def _layer_backward(
        self, index: int, start: _Pass, gradients: Gradients, sums: dict[str, Tensor]
    ) -> tuple[Gradients, dict[str, Tensor]]:
        _, saved = self.native.forward(
            index, start.microbatch, start.previous, start.buffers, 0, 0, self._device
        )
        return self.native.backward(index, saved, gradients, sums)

    def step(self, microbatches: Sequence[_native.Microbatch], buffers: dict[str, Tensor]) -> Outcome:
        """Runs a model whose first output is its loss: forward, and backward if it is for training."""
        outputs = self.forward(microbatches, buffers)
        total = [torch.stack([each[0] for each in outputs]).sum(0)] if len(outputs) > 1 else outputs[0]
        result = Outcome(total, buffers=buffers)
        if self._manifest["purpose"] == "train":
            self.backward([[torch.ones_like(each[0])] for each in outputs], result)
        return result


def runner_of(manifest: Manifest, tensors: Mapping[str, Tensor], weights: Weights) -> LayerRunner:
    """Loads the manifest of a model with its loss. ``tensors`` are those of the attached model."""
    sources = weights.sources(tensors)
    return LayerRunner(_native.Model(json.dumps(manifest), sources), manifest, sources, weights.in_files)
