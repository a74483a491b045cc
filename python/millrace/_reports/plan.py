"""The result of ``Trainer.plan``."""

import html
import json
from typing import Any

from .._formats.documents import PlanFile


def stage_replicas(plan: PlanFile) -> list[int]:
    """The replicas of each stage of a plan file. A tensor-parallel group is one replica."""
    degree = plan.get("split_parts", 1)
    return [len(stage["ranks"]) // stage.get("split_parts", degree) for stage in plan["stages"]]


class Plan:
    """A plan and its prediction. Prints as a table, and draws its schedule in a notebook.

    Attributes:
        stages: Per stage, a dict with its ``layers`` and ``ranks``.
        schedule: The schedule's name.
        microbatches: Microbatches per step and replica.
        step_s: The predicted seconds per step.
        step_range_s: ``step_s``, and the seconds per step with the profile's slower passes.
    """

    def __init__(
        self, document: str, step_s: float, drawing: str, table: str, slow_step_s: float = 0
    ) -> None:
        self._document, self._drawing, self._table = document, drawing, table
        self._file: PlanFile = json.loads(document)
        self.stages: list[dict[str, Any]] = self.to_dict()["stages"]
        self.schedule: str = self._file["schedule"]
        self.microbatches: int = self._file["microbatches"]
        self.step_s = step_s
        self.step_range_s = (step_s, max(step_s, slow_step_s))

    def to_dict(self) -> dict[str, Any]:
        """The contents of a plan file (docs/formats.md)."""
        return dict(json.loads(self._document))

    def __repr__(self) -> str:
        return self._table

    def _repr_html_(self) -> str:
        return f"<pre>{html.escape(self._table)}</pre>{self._drawing}"
