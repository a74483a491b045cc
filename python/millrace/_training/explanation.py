"""What ``millrace.explain`` and the report say about a trainer's run."""

from .._parallel.report import Explanation
from .._plan import Plan, stage_replicas
from .backends.attached_model import AttachedModel
from .backends.fallback import Fallback

_NAMES = {"train": "training", "evaluate": "evaluation", "predict": "prediction"}


def explain_run(
    name: str, plan: Plan | None, steps: int, fallback: Fallback, attached: AttachedModel | None
) -> Explanation:
    """Describes a run. ``plan`` is the whole conversion's, and ``steps`` counts from the last resume."""
    parts = _whole(name, plan, steps) if attached is None else attached.report.explanation()
    rows, share = [], parts.native_share
    if attached is not None and (earlier := steps - attached.steps) > 0:
        share = (earlier + share * attached.steps) / steps
        rows.append(("before", f"{earlier} of the {steps} steps ran as a whole conversion"))
    reasons = [f"{_NAMES[purpose]}: {reason}" for purpose, reason in fallback.reasons.items()]
    conversions = fallback.conversions + parts.conversions
    rows += [("fallback", reason) for reason in reasons]
    rows.append(("converted", f"{conversions} time{'s' * (conversions != 1)} in all"))
    fallbacks = parts.fallbacks | ({"": "\n".join(reasons)} if reasons else {})
    layout = (parts.stages, parts.replicas, parts.microbatches)
    return Explanation(*layout, steps, conversions, share, fallbacks, f"{parts}\n{_table(rows)}")


def _whole(name: str, plan: Plan | None, steps: int) -> Explanation:
    rows, layout = [("model", name)], (0, 0, 0)
    if plan is not None:
        layout = (len(plan.stages), max(stage_replicas(plan._file)), plan.microbatches)
        rows.append(
            ("plan", "stages {}, replicas {}, microbatches {}, schedule {}".format(*layout, plan.schedule))
        )
        for index, stage in enumerate(plan.stages):
            layers = " .. ".join(dict.fromkeys([stage["layers"][0], stage["layers"][-1]]))
            rows.append((f"stage {index}", f"{layers} on worker {', '.join(map(str, stage['ranks']))}"))
    rows.append(("steps", f"{steps}, all on Millrace's workers"))
    return Explanation(*layout, steps, 0, float(plan is not None), {}, _table(rows))


def _table(rows: list[tuple[str, str]]) -> str:
    return "\n".join(f"{title:<11}{text}" for title, text in rows)
