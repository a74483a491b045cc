"""What a placed model's hosts are doing, for ``millrace status``, ``explain`` and the report."""

import contextlib
import itertools
import json
import math
import resource
import statistics
import time
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from typing import Any

from ..._remote.cluster import ClusterDevice
from ..._remote.placement import Placement
from ..._remote.planning import DevicePlan
from ..._wording import byte_count, counted
from .placed_limit import step_limit
from .placed_plans import MainPlan, PlacedPlans
from .placed_summary import layers_at, spans_of
from .replanner import Replanner

_KEPT_STEPS = 9
_LEAST_PAUSE_S, _LONGEST_PAUSE_S = 1, 10  # between two messages to the supervisor
_PAUSE_FACTOR = 200  # times the cost of the last one
_NOTABLE_SHARE = 0.01  # of the traffic
_CHANGED_STEP = 1.2  # the factor from which the limit is described again


class PlacedStatus:
    """Hold the cluster's lock while using it."""

    def __init__(self, placement: Placement, plans: PlacedPlans, replanner: Replanner) -> None:
        self._placement, self._plans, self._cluster = placement, plans, placement.cluster
        self._replanner, self._steps, self._due_s = replanner, 0, 0.0
        self._start_s = self._cluster.joining_s  # with measuring, planning and sending weights
        self._step_ends = deque[float](maxlen=_KEPT_STEPS + 1)  # under the present plan
        self._limit: tuple[DevicePlan, float, str] | None = (
            None  # with the prediction and step that it is for
        )

    @contextlib.contextmanager
    def preparing(self) -> Iterator[None]:
        """Counts the time of work that the script would not do without its hosts."""
        start_s = time.monotonic()
        yield
        self._start_s += time.monotonic() - start_s

    def note_plan(self) -> None:
        self._step_ends.clear()
        self._publish()
        self._due_s = 0

    def end_step(self) -> None:
        self._steps += 1
        self._step_ends.append(now_s := time.monotonic())
        if now_s >= self._due_s:
            self._publish()
            pause_s = max(_LEAST_PAUSE_S, _PAUSE_FACTOR * (time.monotonic() - now_s))
            self._due_s = now_s + (min(pause_s, _LONGEST_PAUSE_S) if self.step_s else 0)

    @property
    def step_s(self) -> float | None:
        """The median of the latest optimizer steps."""
        times = [later - earlier for earlier, later in itertools.pairwise(self._step_ends)]
        return statistics.median_low(times) if times else None

    def _peak_bytes(self, device: ClusterDevice) -> int:
        """Returns the peak resident memory of a CPU's process. A worker reports it with each reply."""
        if device.link is None:
            return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return device.link.peak_bytes or sum(device.process)

    def conclusion(self) -> str:
        """Returns what limits the step, or an empty text without a plan for the present hosts."""
        if (main := self._plans.main) is None or main.placed.streamed or self._placement.profiled is None:
            return ""
        if earlier_s := self._replanner.policy.step_before_slowdown:
            return f"a host, a link or the script has slowed the step from {earlier_s:.2g} s; measuring which"
        step_s = self.step_s or main.prediction.step_s
        prediction, known_s, text = self._limit or (None, 0.0, "")
        if (
            prediction is not main.prediction
            or not known_s / _CHANGED_STEP < step_s < known_s * _CHANGED_STEP
        ):
            text = step_limit(self._placement, main, step_s)
            self._limit = main.prediction, step_s, text
        return text

    def rows(self) -> list[tuple[str, str]]:
        """Returns the measurements, and the hosts that were lost, for the table of ``explain``."""
        cluster = self._cluster
        peaks = [
            f"{device.name} {byte_count(self._peak_bytes(device))}"
            for device in cluster.live_devices
            if device.torch_device.type == "cpu"
        ]
        measured = [f"{self.step_s:.3g} s per step"] if self.step_s else []
        measured += [f"peak memory: {', '.join(peaks)}"] if peaks else []
        rows = [("measured", "; ".join(measured))] if measured else []
        rows += [*self._traffic_row(), *self._start_row()]
        latest = {link.name: link for link in cluster.links}
        for name in dict.fromkeys(link.name for link in cluster.links if link.is_lost):
            rows.append(("lost", name if latest[name].is_lost else f"{name}, which has returned"))
        return rows

    def _traffic_row(self) -> Iterator[tuple[str, str]]:
        """Says what has crossed the links in the steps of the last correction."""
        if self._replanner.transfers is None:
            return
        (trace, steps), sizes = self._replanner.transfers, Counter[str]()
        for each in json.loads(trace).get("transfers", ()):
            if any(0 <= each["end_s"] - step.start_s < step.seconds for step in steps):
                sizes[each["content"]] += each["bytes"]
        largest = [
            (name, size) for name, size in sizes.most_common() if size > _NOTABLE_SHARE * sizes.total()
        ]
        if largest:
            parts = (f"{byte_count(size / len(steps))} of {name}" for name, size in largest)
            yield "traffic", f"{', '.join(parts)} per step"

    def _start_row(self) -> Iterator[tuple[str, str]]:
        """Says after how many steps the hosts have made up for their start."""
        main, step_s = self._plans.main, self.step_s
        if main is None or step_s is None or not self._cluster.links or len(main.prediction.used_devices) < 2:
            return
        if (alone_s := main.prediction.alone_s) is not None:
            text = f"{self._start_s:.2g} s for the hosts, which"
            if alone_s > step_s:
                text += f" repay it after {counted(math.ceil(self._start_s / (alone_s - step_s)), 'step')}"
            else:
                text += " do not repay it"
            yield "start", f"{text} if one host takes the predicted {alone_s:.3g} s per step"

    def _publish(self) -> None:
        cluster, main, spans = self._cluster, self._plans.main, spans_of(self._placement)
        if cluster.hosts is None:
            return
        devices, compute_s = defaultdict(list), _computing_per_step(main)
        for device in cluster.live_devices:
            row: dict[str, Any] = {"host": device.name, "layers": layers_at(spans, device)}
            if device.torch_device.type == "cpu":
                row["peak_memory_bytes"] = self._peak_bytes(device)
                row["memory_bytes"] = device.memory_bytes + sum(device.process)
            if device.link is not None:
                link = self._placement.planner.cluster_model.link(cluster.script_device, device)
                row |= {
                    "link_bytes_per_s": link["bandwidth_bytes_per_s"],
                    "link_latency_s": link["latency_s"],
                }
            row |= {"compute_s": compute_s[device]} if device in compute_s else {}
            devices[cluster.ids[device.member]].append(row)
        optional = {
            "step_s": self.step_s,
            "predicted_step_s": main.prediction.step_s if main else None,
            "conclusion": self.conclusion() if self.step_s else None,
        }
        steps = {"steps": self._steps, "device_rows": devices} | {
            key: each for key, each in optional.items() if each
        }
        cluster.hosts.tell({"do": "steps", "steps": steps})


def _computing_per_step(main: MainPlan | None) -> dict[ClusterDevice, float]:
    """Returns what each device has computed in the last typical step."""
    if main is None or not main.placed.meter.steps:
        return {}
    step = main.placed.meter.steps[-1]
    return {main.placed.ranks[rank]: seconds * step.calls for rank, seconds in step.busy_s().items()}
