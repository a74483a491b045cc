"""Describes the hosts and links of a run between network namespaces."""

from dataclasses import dataclass
from typing import Any

BITS_PER_S = {"kbit": 1e3, "mbit": 1e6, "gbit": 1e9}


@dataclass(frozen=True)
class Network:
    rate: str  # of each host's link in each direction, as tc(8) writes it: "100mbit"
    hosts: int
    workers_per_host: int
    processes_per_host: int  # a divisor of workers_per_host

    def cluster(self) -> dict[str, Any]:
        """A cluster file with nominal figures, which saves each run the seconds of measuring a slow link."""
        bytes_per_s = float(self.rate[:-4]) * BITS_PER_S[self.rate[-4:]] / 8
        return {
            "level": [
                {"size": self.workers_per_host, "bandwidth_bytes_per_s": 5e9},
                {"size": self.hosts, "bandwidth_bytes_per_s": bytes_per_s, "latency_s": 2e-4},
            ]
        }
