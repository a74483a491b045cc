"""Makes plans that fit in memory beside the cluster's other models, which free theirs if they must."""

from collections.abc import Callable, Mapping

from torch.nn import Module

from .._formats.documents import PlanFile
from .._native import StageChanges
from .assignment import Assignment
from .cluster import ClusterDevice
from .planning import DevicePlan
from .structure import LayerCosts, estimated_costs, weights_of

ChooseDevices = Callable[[LayerCosts, list[ClusterDevice]], list[ClusterDevice]]


def _fitting(assignment: Assignment, make_plan: Callable[[], DevicePlan], what: str) -> DevicePlan:
    """Raises if the plan does not fit even after the other models have freed their memory."""
    plan, planner = make_plan(), assignment.planner
    if planner.shortage(plan) and assignment.others():
        for other in assignment.others():
            other.free_memory()
        plan = make_plan()
    if error := planner.shortage(plan, f"{what}, even with streaming" if any(plan.streamed) else what):
        raise error
    return plan


def plan_by_structure(
    assignment: Assignment, model: Module, trains: bool, overrule: ChooseDevices | None
) -> tuple[LayerCosts, DevicePlan] | None:
    """Plans without a profile. Returns None for a model without weights.

    Until a call ``trains``, only the weights must fit, since the script may yet freeze them.
    """
    cluster, planner, weights = assignment.cluster, assignment.planner, assignment.weights
    sizes, taken = (
        (len(cluster.live_devices), cluster.script_device.flops_per_s),
        assignment.budget.taken_by_others,
    )
    if (estimate := estimated_costs(model, *sizes)) is None:
        return None
    keys = {"microbatches": estimate.batch, "recompute": "none"}
    devices = [device for (device,) in planner.plan(estimate, taken(), keys).groups]
    if overrule is not None:  # it may be a collective, and only some processes lack memory
        earlier = [weights.device_of_weight(own[0]) or cluster.script_device for own in estimate.weights]
        devices = earlier if trains else overrule(estimate, devices)
    costs = estimated_costs(model, *sizes, trains) or estimate
    stages = planner.stages(costs.names, [(device,) for device in devices])
    if not planner.shortage(plan := planner.plan(costs, taken(), keys, stages=stages)):
        return costs, plan
    fixed, able = stages if overrule else None, weights.streamed.able_devices(weights_of(model))
    return costs, _fitting(  # no layer stays resident, because the activations are unknown
        assignment,
        lambda: planner.plan(costs, taken(), keys, stages=fixed, can_stream=able, keeps_layers=False),
        "training" if trains else "the weights",
    )


def plan_by_profile(
    assignment: Assignment,
    costs: LayerCosts,
    keys: Mapping[str, object],
    stages: PlanFile | None = None,
    changes: StageChanges = StageChanges.NEVER,
    present: tuple[DevicePlan, int] | None = None,
) -> DevicePlan:
    """The arguments are those of ``DevicePlanner.plan``."""
    weights = costs.all_weights()
    able = assignment.weights.streamed.able_devices([each for each in weights if not each.requires_grad])

    def make_plan() -> DevicePlan:
        taken = assignment.budget.taken_beside(weights)
        return assignment.planner.plan(
            costs, taken, keys, stages=stages, changes=changes, can_stream=able, present=present
        )

    return _fitting(assignment, make_plan, "training")
