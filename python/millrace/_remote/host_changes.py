"""Notices when a placement no longer suits the fleet's hosts."""

import contextlib
from collections.abc import Iterator

from .fleet import Fleet, Regrouped


class HostChanges:
    """``sites`` and ``regroupings`` are those that the placement has last followed."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet, self.sites, self.regroupings = fleet, fleet.live_sites, fleet.regroupings

    @property
    def is_stale(self) -> bool:
        """Whether the workers have regrouped since then. Any wait for one may do that."""
        return self.regroupings != self._fleet.regroupings

    def check_current(self) -> None:
        if self.is_stale:
            raise Regrouped("the workers have regrouped", code="peer-lost")

    @contextlib.contextmanager
    def staying_current(self) -> Iterator[None]:
        """Surrounds work that numbers the sites. If it becomes stale, its result or failure means nothing."""
        self.check_current()
        try:
            yield
        except Exception:
            self.check_current()
            raise
        self.check_current()
