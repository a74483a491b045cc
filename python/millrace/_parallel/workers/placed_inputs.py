"""Decides how a call's inputs reach the workers: whole with its command, or streamed by microbatch."""

from collections.abc import Sequence

from torch import Tensor

from ... import _native
from ..._convert.calls.graphs import CallGraphs
from ..._convert.ir.model_format import graphs_of, inputs_read
from ..._remote.structure import InputCosts

_LEAST_STREAMED_BYTES = 1 << 16
_TRIED_BYTES = 4 << 20  # of an input, that show how well it is coded


class InputReaders:
    """``of_layers`` has the inputs that each layer reads. Every process reads those ``of_statistics``."""

    def __init__(self, graphs: CallGraphs) -> None:
        self.of_statistics = inputs_read(graphs.manifest["statistics"])
        self.of_layers = [
            set[int]().union(*map(inputs_read, graphs_of(layer))) for layer in graphs.manifest["layers"]
        ]
        self._by_sample = {
            index for index, value in enumerate(graphs.trace.inputs) if value.shape[:1] == ("B",)
        }

    def streamed(self, inputs: Sequence[Tensor]) -> set[int]:
        """Returns the inputs of which a worker gets only its samples. See runtime/call/input_stream.h."""
        divisible = self._by_sample - self.of_statistics
        return {index for index in divisible if inputs[index].nbytes >= _LEAST_STREAMED_BYTES}

    def costs(self, inputs: Sequence[Tensor]) -> list[InputCosts]:
        """Describes the inputs that are read, for the planner."""
        found, streamed = [], self.streamed(inputs)
        for index, tensor in enumerate(inputs):
            layers = [layer for layer, read in enumerate(self.of_layers) if index in read]
            if index in self.of_statistics:
                found.append(InputCosts(bytes=tensor.nbytes, is_streamed=False, layers=[]))
            elif layers and index in streamed:
                samples = tensor[: 1 + len(tensor) * _TRIED_BYTES // tensor.nbytes]
                size = _native.input_message_bytes(samples) * len(tensor) / len(samples)
                found.append(InputCosts(bytes=size, is_streamed=True, layers=layers))
            elif layers:
                found.append(InputCosts(bytes=tensor.nbytes, is_streamed=False, layers=layers))
        return found
