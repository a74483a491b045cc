"""Copies between a model's weights, or their gradients, and the vectors on which an exchange rule works."""

from collections.abc import Container, Mapping, Sequence

import torch
from torch import Tensor


class FlatWeights:
    """The weights that a rule exchanges. Vectors are on the host.

    A frozen weight does not move. The rule's changes to it are withheld until it is trained again.
    """

    def __init__(self, named: Mapping[str, Tensor]) -> None:
        self.names, self.weights = list(named), list(named.values())
        self.withheld: dict[int, Tensor] = {}  # by the weight's index; the rule's value minus the model's
        self._sizes = [each.numel() for each in self.weights]

    def new_vector(self) -> Tensor:
        is_double = any(each.dtype == torch.float64 for each in self.weights)
        return torch.zeros(
            sum(self._sizes), dtype=torch.float64 if is_double else torch.float32, device="cpu"
        )

    def matrices(self) -> list[tuple[int, int, int]]:
        """Returns the offset, the rows and the columns of each weight with several dimensions."""
        found, offset = [], 0
        for each in self.weights:
            if each.dim() > 1 and each.numel():
                found.append((offset, len(each), each.numel() // len(each)))
            offset += each.numel()
        return found

    def frozen(self) -> set[int]:
        return {index for index, each in enumerate(self.weights) if not each.requires_grad}

    def pairs(self, vector: Tensor) -> list[tuple[Tensor, Tensor]]:
        """Returns each weight with its part of the vector."""
        parts = zip(self.weights, vector.split_with_sizes(self._sizes), strict=True)
        return [(weight, part.view(weight.shape)) for weight, part in parts]

    def read_weights(self, vector: Tensor, as_in_model: bool = False) -> Tensor:
        """Fills the vector with the weights, by default with their withheld changes."""
        for index, (weight, part) in enumerate(self.pairs(vector)):
            part.copy_(weight)
            if index in self.withheld and not as_in_model:
                part += self.withheld[index]
        return vector

    def write_weights(self, vector: Tensor, frozen: Container[int] = ()) -> None:
        self.withheld = {}
        for index, (weight, part) in enumerate(self.pairs(vector)):
            if index not in frozen:
                weight.copy_(part)
            elif (change := part - torch.empty_like(part).copy_(weight)).any():
                self.withheld[index] = change

    def update_unfrozen(self) -> None:
        for index in [index for index in self.withheld if self.weights[index].requires_grad]:
            weight = self.weights[index]
            weight.add_(self.withheld.pop(index).to(weight.device))

    def read_gradients(self, vector: Tensor) -> None:
        for weight, part in self.pairs(vector):
            if weight.grad is None:
                part.zero_()
            else:
                part.copy_(weight.grad.to_dense())

    def write_gradients(self, vector: Tensor, uses: Sequence[int] | None) -> None:
        """Unused weights get no gradient. Without ``uses``, only this process's use counts."""
        for index, (weight, part) in enumerate(self.pairs(vector)):
            if not (weight.grad is not None if uses is None else uses[index]):
                weight.grad = None
            elif weight.grad is None:
                weight.grad = torch.empty_like(weight).copy_(part)
            elif weight.grad.is_sparse:
                weight.grad = part.to(weight).to_sparse(weight.grad.sparse_dim())
            else:
                weight.grad.copy_(part)
