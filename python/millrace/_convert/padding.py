"""Checks that a model ignores padding, which balanced microbatches cut off."""

import copy
import json
import math
from collections.abc import Iterable

import torch
from torch import Tensor

from .. import _native
from .._errors import Error
from .check.layer_runner import LayerRunner
from .check.outcome import Outcome
from .ir import half
from .ir.model_format import Manifest, can_divide, graphs_of, has_batch_norm, parameter_layers
from .module import stand_ins
from .steps.conversion import Conversion

# Relative to the loss, or to the norm of a layer's gradients. Rounding in float32 stays well below it.
_TOLERANCE = 1e-3
# Rounding can flip a ReLU, so one sample alone does not reject a model.
_TRIED_SAMPLES = 2
# So low that dropout keeps every element.
_CONSTANT_DRAW = 0.01
_ATTENTION_DROPOUT = 8  # the position of dropout_p


class PaddingCheck:
    """Runs a sample of the first padded batch with and without its padding, as a microbatch would."""

    def __init__(self, training: Conversion) -> None:
        self._training = training
        # The native trainer rejects models that couple samples.
        self._settled = not can_divide(training.manifest) or has_batch_norm(training.manifest)

    def check(self, inputs: list[Tensor]) -> None:
        if self._settled:
            return
        if padded := self._padded_samples(inputs):
            self._training.weights.checking(lambda: self._compare(inputs, padded))

    def _compare(self, inputs: list[Tensor], padded: list[tuple[int, int]]) -> None:
        manifest, tensors = _without_randomness(self._training.manifest), dict(self._training.tensors)
        if half.manifest_dtype(manifest):
            manifest = half.float32_manifest(manifest)
            for name in parameter_layers(manifest):
                if not (self._training.weights.in_files and tensors[name].dim() > 1):  # else it is mapped
                    tensors[name] = stand_ins.cast(tensors[name], half.widened(tensors[name].dtype))
        native = _native.Model(json.dumps(manifest), tensors)
        runner = LayerRunner(native, manifest, tensors, self._training.weights.in_files)
        differences = []
        for length, sample in padded:
            expected = runner.step([native.microbatch(inputs, sample, 1)], {})
            difference = self._difference(runner, native.trimmed_sample(inputs, sample, length), expected)
            if difference:
                differences.append(difference)
            elif 0 < _norm(expected.gradients.values()) < math.inf:  # else the sample proves nothing
                self._settled = True
                return
            if len(differences) == _TRIED_SAMPLES:
                break
        if differences:
            raise Error(
                "samples cannot be balanced over microbatches, because the model does not ignore padding: "
                f"without a sample's padding, {differences[0]}; leave padded positions out of every mean and "
                'sum, or set assignment = "in-order"',
                code="unsupported",
                key="parallel.assignment",
            )

    def _padded_samples(self, inputs: list[Tensor]) -> list[tuple[int, int]]:
        """Returns the length and index of each sample that may be cut, shortest first."""
        lengths = self._training.native.unpadded_lengths(inputs)
        if not lengths:
            return []
        names = [entry["name"] for entry in self._training.manifest["inputs"]]
        full = inputs[names.index("attention_mask")].shape[1]
        return sorted((length, sample) for sample, length in enumerate(lengths) if length < full)

    def _difference(self, runner: LayerRunner, trimmed: _native.Microbatch, expected: Outcome) -> str:
        """Describes the first result that differs, or returns "" if none does."""
        try:
            found = runner.step([trimmed], {})
        except Error as error:
            return f"its graphs fail ({error.message})"
        compared = {"the loss": [(found.outputs[0], expected.outputs[0])]}
        for layer in self._training.manifest["layers"]:
            compared[f"the gradient of layer '{layer['name']}'"] = [
                (found.gradients[name], expected.gradients[name]) for name in layer["parameters"]
            ]
        for what, pairs in compared.items():
            distance, scale = _norm(left - right for left, right in pairs), _norm(right for _, right in pairs)
            if math.isfinite(scale) and not distance <= _TOLERANCE * scale:
                return f"{what} changes by {distance / (scale or 1):.2g} of its size"
        return ""


def _norm(tensors: Iterable[Tensor]) -> float:
    return math.hypot(*(float(torch.linalg.vector_norm(tensor)) for tensor in tensors))


def _without_randomness(manifest: Manifest) -> Manifest:
    """Returns a copy with a constant for each draw. Draws depend on the shape, and so on the padding."""
    result = copy.deepcopy(manifest)
    for node in (node for layer in result["layers"] for graph in graphs_of(layer) for node in graph["nodes"]):
        if node["op"].startswith("millrace::attention"):
            node["args"][_ATTENTION_DROPOUT] = 0.0
        if node["op"] == "millrace::uniform":
            node["op"] = "aten::full"
            node["args"][1:] = [_CONSTANT_DRAW, {"dtype": "float32"}, None, None, None]
    return result
