"""What a trainer's other local processes do. It does not import the converter, so that they start quickly."""

from typing import Any

from .. import _native
from .._launch.processes import Follower
from .._reports.events import Listener
from .._tensors.mapped import Portable, resolve


class NoStream:
    """Replaces a stream in a command, because the followers receive their rows from process 0."""

    def length(self) -> int:
        return 0


class TrainerFollower(Follower):
    """Repeats the native calls of process 0. Its errors reach that process through the backend."""

    def start(self, config: str, manifest: str, tensors: dict[str, Portable], *rest: Any) -> None:
        """The arguments are those of ``_native.Trainer``."""
        self._tensors = resolve(tensors)
        rest += (self.place, Listener())
        self._trainer = _native.Trainer(config, manifest, self._tensors, *rest)

    def set_float32_mode(self, mode: list[int]) -> None:
        _native.set_float32_mode(mode)

    def set_graphs(self, manifest: str, added: dict[str, Portable]) -> None:
        self._trainer.set_graphs(manifest, self._tensors | resolve(added))

    def repeat(self, method: str, *arguments: Any) -> None:
        """Calls a method of the native trainer."""
        if method == "replace_model":
            self._tensors = resolve(arguments[2])
            arguments = (*arguments[:2], self._tensors, *arguments[3:])
        getattr(self._trainer, method)(*arguments)
