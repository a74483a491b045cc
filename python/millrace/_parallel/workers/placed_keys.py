"""The user's keys that constrain a placed model's stages, and a plan file that gives them."""

import json
from typing import Any

from ... import _native
from ..._errors import warn
from ..._formats.documents import PlanFile
from ..._remote.cluster import Cluster
from ..._remote.planning import names_layout, without_layout
from ..layout import Layout


def _is_file(schedule: str) -> bool:
    return schedule.endswith(".sched")


class LayoutKeys:
    """``keys`` are those of ``parallel``. A plan is ``is_overruled`` if something else places the weights."""

    def __init__(self, layout: Layout, cluster: Cluster, is_overruled: bool) -> None:
        self.keys: dict[str, Any] = layout.stage_keys()
        self.file: PlanFile | None = None
        self._cluster = cluster
        if _native.names_plan_file(path := self.keys.get("plan", "auto")):
            self._read(path)
        if is_overruled:
            self.drop("the device map or the launcher's first process places the weights")
        elif _is_file(self.keys.get("schedule", "")) and cluster.links:
            self.drop("worker processes run only the builtin schedules")
        if names_layout(self.keys) and self.keys.get("plan", "placement") == "placement":
            self.keys["plan"] = "auto"
        # Fixed costs cannot show which layout pays, so they get the one pipeline through all devices.
        self.keys.setdefault("plan", "placement" if _native.uses_fixed_costs() else "auto")
        self._given = dict(self.keys) if self.file is None else None

    def restore(self) -> None:
        """Takes up the dropped keys again, because other hosts may suit them. A file's ranks would not."""
        if self._given is not None:
            self.keys = dict(self._given)

    def _read(self, path: str) -> None:
        plan: dict[str, Any] = json.loads(_native.read_plan(path))
        devices, used = (
            len(self._cluster.devices),
            {rank for stage in plan["stages"] for rank in stage["ranks"]},
        )
        given, self.keys, self.file = self.keys, {}, {}
        if plan.get("split_parts", 1) > 1:
            self.drop("placed weights have no splits")
        elif max(*used, *plan.get("weight_owners", ()), 0) >= devices:
            self.drop(f"it has more ranks than the {devices} hosts or GPUs")
        else:
            kept: dict[str, object] = {
                key: plan[key] for key in ("microbatch_sizes", "weight_owners", "bucket_bytes") if key in plan
            }
            if "sliced_bytes" in plan:
                kept |= {"sliced_bytes": plan["sliced_bytes"], "slice_shares": plan["slice_shares"][:devices]}
            idle = sorted(set(range(devices)) - used)
            header = {key: plan[key] for key in ("artifact", "version", "stages")}
            self.file = header | kept | {"workers": devices, "idle_ranks": idle}  # type: ignore[assignment]
            self.keys = {"plan": "placement", "microbatches": plan["microbatches"]}
            if plan["recompute"] != "none":
                self.keys["recompute"] = plan["recompute"]
            if "schedule" in given:
                self.keys["schedule"] = given["schedule"]
            elif not _is_file(plan["schedule"]) and _native.has_flush(plan["schedule"]):
                self.keys["schedule"] = plan["schedule"]

    def drop(self, reason: str) -> None:
        """Warns that the stages cannot be as the user has said, and leaves them to the planner."""
        free = without_layout(self.keys)
        dropped = (
            ["plan"]
            if self.file is not None
            else [key for key in self.keys if free.get(key) != self.keys[key]]
        )
        if dropped:
            warn(f"millrace: parallel[{dropped[0]!r}] has no effect, because {reason}")
        self.keys = {} if self.file is not None else {key: free[key] for key in free if key not in dropped}
        self.keys.setdefault("plan", "placement" if _native.uses_fixed_costs() else "auto")
        self.file = None

    def stages_for(self, names: list[str]) -> PlanFile | None:
        """Returns the file's stages if they suit a call with these layers."""
        if (
            self.file is not None
            and [name for stage in self.file["stages"] for name in stage["layers"]] != names
        ):
            self.drop(f"its layers are not those of the call: {', '.join(names)}")
        if self.file is not None and any(link.is_lost for link in self._cluster.links):
            self.drop("a worker was lost")
        if self.file is not None:  # those that have joined since stay idle
            devices = len(self._cluster.devices)
            self.file["idle_ranks"] += range(self.file["workers"], devices)
            self.file["workers"] = devices
        return self.file

    def beside(self, of_call: dict[str, Any]) -> dict[str, Any]:
        """Returns the keys for the call that decides the placement. Its own microbatches come first."""
        return of_call | {
            key: value for key, value in self.keys.items() if key == "schedule" or key not in of_call
        }
