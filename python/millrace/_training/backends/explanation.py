"""What ``millrace.explain`` and the report say about a trainer's run."""

from dataclasses import replace

from ..._parallel.reporting.report import Explanation, stage_row, table
from ..._reports.plan import Plan, stage_replicas
from .fallback import Fallback

_NAMES = {"train": "training", "evaluate": "evaluation", "predict": "prediction"}


def with_earlier_steps(parts: Explanation, steps: int, in_python: int) -> Explanation:
    """Accounts for the steps that a whole conversion made before the model fell back."""
    if (earlier := steps - in_python) <= 0:
        return parts
    row = table([("before", f"{earlier} of the {steps} steps ran as a whole conversion")])
    return replace(
        parts, native_share=(earlier + parts.native_share * in_python) / steps, _table=f"{parts}\n{row}"
    )


def with_fallbacks(parts: Explanation, steps: int, fallback: Fallback) -> Explanation:
    """Completes a backend's explanation with the run's fallbacks and conversions."""
    reasons = [f"{_NAMES[purpose]}: {reason}" for purpose, reason in fallback.reasons.items()]
    conversions = fallback.conversions + parts.conversions
    rows = [("fallback", reason) for reason in reasons]
    rows.append(("converted", f"{conversions} time{'s' * (conversions != 1)} in all"))
    fallbacks = parts.fallbacks | ({"": "\n".join(reasons)} if reasons else {})
    return replace(
        parts, calls=steps, conversions=conversions, fallbacks=fallbacks, _table=f"{parts}\n{table(rows)}"
    )


def explain_plan(name: str, plan: Plan | None, steps: int) -> Explanation:
    """Describes a whole conversion."""
    rows, layout = [("model", name)], (0, 0, 0)
    if plan is not None:
        layout = (len(plan.stages), max(stage_replicas(plan._file)), plan.microbatches)
        rows.append(
            ("plan", "stages {}, replicas {}, microbatches {}, schedule {}".format(*layout, plan.schedule))
        )
        rows += [stage_row(index, each["layers"], each["ranks"]) for index, each in enumerate(plan.stages)]
    rows.append(("steps", f"{steps}, all on Millrace's workers"))
    return Explanation(*layout, steps, 0, float(plan is not None), {}, table(rows))
