"""Starts a testbed's hosts, and trains and evaluates on them."""

import contextlib
import statistics
from typing import Any

from runner.hosts import linked_hosts
from runner.limits import cpu_quota
from runner.links import set_rates
from runner.resident import ResidentJob

from .design import HOST_CORES, Setup, System, Testbed

FIRST_STEPS = 3  # whose losses are compared between the sides of a curve
_UNLIMITED_RATE = "10gbit"


class Hosts(contextlib.ExitStack):
    """Each system's processes start when they are first needed. Nothing is limited at first."""

    def __init__(self, testbed: Testbed) -> None:
        super().__init__()
        self._testbed = testbed
        self._jobs: dict[System, ResidentJob] = {}
        with contextlib.ExitStack() as stack:
            self._network = stack.enter_context(linked_hosts(_UNLIMITED_RATE, testbed.hosts))
            self._quotas = [stack.enter_context(cpu_quota(f"host{host}")) for host in range(testbed.hosts)]
            self.push(stack.pop_all())

    def limit(self) -> None:
        """Gives the hosts their CPU quotas, and the links their rate."""
        set_rates(self._network.spaces, f"{self._testbed.mbit}mbit")
        for quota in self._quotas:
            quota.limit(HOST_CORES)

    def lift_limits(self) -> None:
        set_rates(self._network.spaces, _UNLIMITED_RATE)
        for quota in self._quotas:
            quota.lift()

    def ask(self, setup: Setup, method: str, *arguments: int) -> list[Any]:
        """Calls a learner's method in every process. Its first call makes the learner."""
        return self._job(setup.side.system).ask((setup, method, arguments))

    def train(self, setup: Setup, steps: int) -> list[float]:
        """Returns each step's loss."""
        known = (reply["losses"] for reply in self.ask(setup, "train", steps) if reply["losses"])
        return list(map(statistics.fmean, zip(*known, strict=True)))

    def evaluate(self, setup: Setup) -> dict[str, float]:
        replies = self.ask(setup, "evaluate")
        return {name: sum(reply[name] for reply in replies) / len(replies) for name in replies[0]}

    def _job(self, system: System) -> ResidentJob:
        system = System.DDP if system is System.PIPELINING else system
        if system not in self._jobs:
            hosts = 1 if system is System.ONE_PROCESS else self._testbed.hosts
            everywhere = system in (System.AS_DDP, System.TRAINER)
            job = self._network.job(hosts, system.is_millrace, self._quotas, "until.worker", everywhere)
            self._jobs[system] = self.enter_context(job)
        return self._jobs[system]
