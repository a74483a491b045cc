"""Plans and simulates a profile on a hypothetical cluster."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .context import Context
from .profiles import Profile

GBIT = 1e9 / 8  # bytes
Plan = dict[str, Any]  # as in plan.json


@dataclass(frozen=True)
class Cluster:
    """Hosts of `per_host` devices, which share their host's network link. Memory is not a limit."""

    hosts: int
    per_host: int
    network_bytes_per_s: float = 10 * GBIT
    host_bytes_per_s: float = 12e9
    latency_s: float = 20e-6  # between hosts
    speeds: float | list[float] = 1.0

    @property
    def devices(self) -> int:
        return self.hosts * self.per_host

    def tables(self) -> dict[str, Any]:
        return {
            "device": {"memory_bytes": 1e15, "relative_speed": self.speeds},
            "level": [
                {"size": self.per_host, "bandwidth_bytes_per_s": self.host_bytes_per_s, "latency_s": 5e-6},
                {
                    "size": self.hosts,
                    "bandwidth_bytes_per_s": self.network_bytes_per_s,
                    "latency_s": self.latency_s,
                },
            ],
        }

    def __str__(self) -> str:
        inside = f"{self.per_host} devices at {self.host_bytes_per_s / 1e9:g} GB/s"
        network = f"{self.network_bytes_per_s / GBIT:g} Gbit/s"
        if self.hosts == 1:
            return inside
        return f"{self.hosts} hosts at {network}" + (f", each of {inside}" if self.per_host > 1 else "")


@dataclass(frozen=True)
class Simulation:
    context: Context
    profile: Profile
    cluster: Cluster

    @property
    def samples(self) -> int:
        """Of one microbatch."""
        return int(self.profile["samples_per_microbatch"])

    @property
    def layers(self) -> list[str]:
        return [layer["name"] for layer in self.profile["layers"]]

    @property
    def profile_file(self) -> Path:
        return self.context.write("profile.json", self.profile)

    @property
    def cluster_file(self) -> Path:
        return self.context.write("cluster.json", self.cluster.tables())

    def json(self, *arguments: object) -> Any:
        """The answer of a command that takes --profile and --cluster."""
        return self.context.json(*arguments, "--profile", self.profile_file, "--cluster", self.cluster_file)

    def plan(self, *flags: object) -> Plan:
        plan: Plan = self.context.json("plan", self.profile_file, "--cluster", self.cluster_file, *flags)
        return plan

    def step_s(self, plan: Plan, batch: int, *flags: object) -> float:
        file = self.context.write("plan.json", plan)
        return float(self.json("simulate", file, f"--batch={batch}", *flags)["step_s"])

    def pipeline_s(self, schedule: str, microbatches: int, *flags: object) -> float:
        """A step with one pipeline position per device, and equally many layers in each stage."""
        shape = [f"--name={schedule}", f"--ranks={self.cluster.devices}", f"--microbatches={microbatches}"]
        placement = self.context.json("schedule", *shape, *flags)["stage_ranks"]
        cuts = [stage * len(self.layers) // len(placement) for stage in range(len(placement) + 1)]
        stages = [
            {"layers": self.layers[cuts[stage] : cuts[stage + 1]], "ranks": ranks}
            for stage, ranks in enumerate(placement)
        ]
        plan = {"stages": stages, "schedule": schedule, "microbatches": microbatches}
        return self.step_s(plan, self.samples * microbatches)
