"""Notices when a placement no longer suits the cluster's hosts."""

import contextlib
from collections.abc import Iterator

from .cluster import Cluster, Regrouped


class HostChanges:
    """``devices`` and ``regroupings`` are those that the placement has last followed."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self.devices, self.regroupings = cluster, cluster.live_devices, cluster.regroupings

    @property
    def is_stale(self) -> bool:
        """Whether the workers have regrouped since then. Any wait for one may do that."""
        return self.regroupings != self._cluster.regroupings

    def check_current(self) -> None:
        if self.is_stale:
            raise Regrouped("the workers have regrouped", code="peer-lost")

    @contextlib.contextmanager
    def staying_current(self) -> Iterator[None]:
        """Surrounds work that numbers the devices. Once stale, its result or failure means nothing."""
        self.check_current()
        try:
            yield
        except Exception:
            self.check_current()
            raise
        self.check_current()
