"""Trains a model that does not convert whole: Python calls it, attached as by ``parallelize``."""

import contextlib
import math
import random
import time
import zlib
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor

from ..._convert.module import state
from ..._devices import device_of
from ..._errors import Error, invalid
from ..._parallel.attachment import Attachment
from ..._parallel.layout import Layout
from ..serialization import equal
from ..state.checkpoint import Checkpoint
from ..state.updates import SavedOptimizer, Updates
from .attached_weights import AttachedWeights
from .eager_model import EagerModel, independent_copy, reporting_failures

_MAX_WARM_UPS = 4


class StepResult(NamedTuple):
    loss: float
    samples: int
    lr: float
    gradient_norm: float | None
    skipped: bool


class AttachedModel:
    """``train`` is the run's table of that name."""

    def __init__(
        self, eager: EagerModel, updates: Updates, layout: Layout, train: Mapping[str, Any], verbose: bool
    ) -> None:
        self._eager, self._model, self._updates, self._train = eager, eager.model, updates, train
        self.attachment = Attachment(state.uncompiled(eager.model), layout, verbose)
        self.report = self.attachment.report
        self.report.warns = False
        self.weights = AttachedWeights(eager.model, updates.optimizer)
        self.steps = 0
        self._unsaved = eager.unsaved_state()

    def unsaved_changes(self) -> list[str]:
        """What has changed in this run, and is in no checkpoint."""
        now = self._eager.unsaved_state()
        return [name for name, old in self._unsaved.items() if not equal(old, now.get(name, old))]

    def close(self) -> None:
        self.weights.release()
        self.attachment.remove()

    def resume(
        self, checkpoint: Checkpoint, optimizers: list[SavedOptimizer] | None, tensors: Mapping[str, Tensor]
    ) -> None:
        """``optimizers`` is None if the checkpoint has the state of the workers' optimizer instead."""
        optimizer = self._updates.optimizer
        if optimizers is None and checkpoint.optimizer != optimizer.name:
            raise invalid(
                f"the checkpoint was made with optimizer = {checkpoint.optimizer}, "
                f"this run has {optimizer.name}"
            )
        self.weights.load(
            checkpoint.read(with_optimizer=optimizers is None), is_complete=bool(checkpoint.fallback)
        )
        if optimizers is not None:
            with self.weights.for_optimizer():
                self._updates.load_python_state(optimizers, tensors)
        elif optimizer.name == "rmsprop":  # the workers do not count its steps
            for found in (each for own in optimizer.optimizers for each in own.state.values()):
                found["step"] = torch.tensor(float(checkpoint.progress.step))

    def step(self, batch: Any, step: int, lr_scale: float) -> StepResult:
        """Makes the update after ``step`` earlier ones. A failed pass leaves the model as it was."""

        def recompute() -> float:
            again = self._backward(independent_copy(batch), step)
            self._clip(self._gradient_norm())
            return again

        self.weights.follow_optimizer()
        if not self.steps:
            self._warm_up(batch, step)
        samples, policy = self._eager.samples(batch), self._train.get("on_nonfinite", "stop")
        with contextlib.ExitStack() as stack:
            stack.callback(self._model.zero_grad)
            undo = stack.enter_context(contextlib.ExitStack())
            undo.enter_context(self._eager.restoring_buffers())
            loss = self._backward(batch, step)
            norm = self._gradient_norm()
            # A mean over no targets is NaN, and has finite gradients.
            skipped = (math.isinf(loss) or not math.isfinite(norm)) and policy != "continue"
            if skipped and policy == "stop":
                raise _diverged(loss, step + 1)
            lr = stack.enter_context(self._updates.scaled_rates(lr_scale))
            if not skipped:
                with self.weights.for_optimizer():
                    self._clip(norm)
                    self._updates.step_optimizers(loss, recompute)
                undo.pop_all()
        self.steps += 1
        return StepResult(loss, samples, lr, norm if "clip_norm" in self._train else None, skipped)

    def try_step(self, batch: Any, step: int) -> tuple[float, dict[str, Tensor]]:
        """The loss and the gradients of a step, after which the model is as before."""
        with contextlib.ExitStack() as stack:
            stack.callback(self._model.zero_grad)
            stack.enter_context(self._eager.restoring_all())
            loss = self._backward(independent_copy(batch), step)
            parameters = self._model.named_parameters()
            return loss, {name: each.grad.to_dense() for name, each in parameters if each.grad is not None}

    def measure(self, batch: Any, step: int) -> float:
        """Converts and plans the submodules, and returns the seconds of the passes after that."""
        self.try_step(batch, step)
        start = time.perf_counter()
        self.try_step(batch, step)
        return time.perf_counter() - start

    def _warm_up(self, batch: Any, step: int) -> None:
        """A call that converts leaves more in Python than later ones, and so draws other dropout masks.

        Without this, the first step of a resumed run would differ from that step of the unbroken run.
        """
        for _ in range(_MAX_WARM_UPS):
            before = self.report.explanation().conversions
            with self._eager.restoring_all(), self._training(step):
                self._eager.output_on(independent_copy(batch))
            if self.report.explanation().conversions == before:
                return

    def _backward(self, batch: Any, step: int) -> float:
        self._model.zero_grad()
        with self._training(step):
            loss = self._eager.loss_on(batch)
            loss.backward()  # type: ignore[no-untyped-call]
        return loss.item()

    @contextlib.contextmanager
    def _training(self, step: int) -> Iterator[None]:
        with (
            self._eager.training_modes(),
            _without_caches(self._model),
            _seeded(self._train["seed"], step, device_of(self._model)),
            state.without_compilation(),
            torch.enable_grad(),
            torch.autocast("cpu", enabled=False),
            reporting_failures(),
        ):
            yield

    def _gradients(self) -> list[Tensor]:
        return [p.grad for p in self._updates.optimizer.named_parameters().values() if p.grad is not None]

    def _gradient_norm(self) -> float:
        dense = (each.coalesce().values() if each.is_sparse else each for each in self._gradients())
        norms = (torch.linalg.vector_norm(each.float() if each.itemsize < 4 else each) for each in dense)
        return math.hypot(*map(float, norms))

    def _clip(self, norm: float) -> None:
        if norm > (limit := self._train.get("clip_norm", math.inf)):
            for gradient in self._gradients():
                gradient.mul_(limit / norm)


def _diverged(loss: float, step: int) -> Error:
    what = "the gradient is not finite" if math.isfinite(loss) else f"the loss is {loss}"
    return Error(
        f"{what} at step {step}: training has diverged. The weights were not updated; try a smaller lr, "
        'clip_norm, or on_nonfinite = "skip"',
        code="diverged",
    )


@contextlib.contextmanager
def _without_caches(model: torch.nn.Module) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for module in model.modules():
            if getattr(vars(module).get("config"), "use_cache", False):
                stack.enter_context(state.patched(module.config, "use_cache", False))
        yield


@contextlib.contextmanager
def _seeded(seed: int, step: int, device: torch.device) -> Iterator[None]:
    """The model's draws depend on the seed and the step alone, and leave those of the data unchanged."""
    key = zlib.crc32(step.to_bytes(8, "little"), zlib.crc32(str(seed).encode()))
    gpus = [device.index] if device.type == "cuda" else []
    with torch.random.fork_rng(devices=gpus), contextlib.ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        stack.callback(numpy.random.set_state, numpy.random.get_state())
        torch.default_generator.manual_seed(key)
        for gpu in gpus:
            torch.cuda.default_generators[gpu].manual_seed(key)
        random.seed(key)
        numpy.random.seed([key, 1])  # all three are Mersenne Twisters, and must not run in step
        yield
