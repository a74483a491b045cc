"""The result of ``Trainer.verify``."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor

TOLERANCES = {"float32": 1e-4, "float64": 1e-9}


@dataclass
class Verification:
    """The result of ``Trainer.verify``. It is true if ``equal`` is.

    Attributes:
        tolerance: Relative to the loss, or to the largest gradient or update of a layer.
        max_relative_difference: The largest difference found.
        first_difference: The first that exceeds the tolerance, in words; None if there is none.
        covered: What was compared.
        not_covered: What of this configuration was not.
        loss_with_codec: The step's loss with ``boundary_codec``; None if no stage compresses anything.
        loss_without_codec: Its loss without. The difference does not affect ``equal``.
    """

    tolerance: float
    max_relative_difference: float = 0.0
    first_difference: str | None = None
    covered: list[str] = field(default_factory=list)
    not_covered: list[str] = field(default_factory=list)
    loss_with_codec: float | None = None
    loss_without_codec: float | None = None

    @property
    def equal(self) -> bool:
        return self.first_difference is None

    def __bool__(self) -> bool:
        return self.equal

    def __str__(self) -> str:
        verdict = "equal" if self.equal else f"NOT equal: {self.first_difference}"
        lines = [
            f"{verdict}; largest difference {self.max_relative_difference:.3g}, tolerance {self.tolerance:g}"
        ]
        if (lossy := self.loss_with_codec) is not None and (plain := self.loss_without_codec) is not None:
            change = f" ({(lossy - plain) / abs(plain):+.2%})" if plain else ""
            lines.append(f"  loss: {lossy:.5g} with boundary_codec, {plain:.5g} without{change}")
        lines += [f"  covered: {text}" for text in self.covered]
        return "\n".join(lines + [f"  not covered: {text}" for text in self.not_covered])

    def _note(self, what: str, difference: float, scale: float) -> None:
        relative = difference / (scale or 1.0)
        relative = math.inf if math.isnan(relative) else relative
        self.max_relative_difference = max(self.max_relative_difference, relative)
        if relative > self.tolerance and self.equal:
            self.first_difference = f"{what} differs by {relative:.3g}"

    def _compare(
        self,
        what: str,
        found: Mapping[str, Tensor],
        expected: Mapping[str, Tensor],
        scales: Iterable[tuple[str, float]],
        slack: Mapping[str, Tensor],
    ) -> None:
        """Notes how far each tensor in ``scales`` differs beyond its slack. A missing one counts as zero."""
        for name, scale in scales:
            excess = torch.as_tensor(found.get(name, 0) - expected.get(name, 0)).abs() - slack.get(name, 0)
            if excess.numel():
                self._note(f"the {what} of {name}", float(excess.clamp(min=0).max()), scale)
