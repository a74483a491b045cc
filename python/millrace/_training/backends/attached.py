"""The backend of a model that does not convert whole: Python calls it, attached as by ``parallelize``.

The native trainer runs only the loop, and calls back for each step and checkpoint.
"""

import contextlib
import math
import random
import re
import time
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import cast

import numpy
import torch
from torch import Tensor

from ... import _native
from ..._convert.module import state
from ..._convert.rejection import reporting_bad_batch
from ..._errors import Error, invalid
from ..._formats.documents import ParallelTable, TrainTable
from ..._parallel.reporting.report import Explanation
from ..._parallel.routing.attachment import Attachment
from ..._reports.plan import Plan
from ..._reports.verification import Verification
from ..._script.devices import device_of
from ..._script.optimizer import Settings
from ..data.data import LossSums
from ..serialization import equal
from ..state.updates import SavedOptimizer
from .attached_check import verify_attached
from .attached_weights import AttachedWeights, copy_of_module
from .backend import Backend, RunContext
from .eager_model import independent_copy
from .explanation import with_earlier_steps, with_fallbacks
from .model_changes import read_flags

_MAX_WARM_UPS = 4


class AttachedBackend(Backend):
    def __init__(self, run: RunContext) -> None:
        self._run, self._eager, self._model, self._updates = run, run.eager, run.model, run.updates
        self._train, self.columns = run.config.train, run.eager.columns
        self._attachment = Attachment(
            state.uncompiled(run.model), run.fallback.layout(), run.listener.verbose
        )
        self._report = self._attachment.report
        self._report.warns = False
        self.weights = AttachedWeights(run.model, run.updates.optimizer)
        self._steps = 0
        self._unsaved = run.eager.unsaved_state()
        self._flags = read_flags(run.model)  # at the last checkpoint

    def start(self, samples: int) -> None:
        """Starts the native trainer's loop, or takes over that of a whole conversion."""
        run, listener, name = self._run, self._run.listener, type(state.uncompiled(self._model)).__name__
        run.fallback.hand_over(self._attachment.dispatcher)
        run.constants.attach(None)
        run.updates.in_python, run.state.fallback = True, run.fallback.reasons["train"]
        listener.on_external_step, listener.external_state = self._step, self.weights.for_checkpoint
        listener.user_text = self._checkpoint_text
        listener.summary = listener.brief = "the optimizer steps in Python"
        loop = {key: self._train[key] for key in self._attachment.runtime.layout.loop_keys}
        rate = run.updates.optimizer.train_keys().get("lr", 1.0)  # for lr_schedule
        train = cast(TrainTable, {"batch": max(1, samples)} | loop | {"optimizer": "sgd", "lr": rate})
        parallel: ParallelTable = {"workers": 1, "threads": 1, "pin_threads": False}
        run.settings = {"name": re.sub(r"\W", "_", name), "parallel": parallel, "train": train}
        run.engine.start_external(run.settings, name)
        run.read_plan()
        run.pinned.restore()

    def plan_for(self, batch: object) -> Plan:
        """Converts and plans the submodules, and then times the passes."""
        self._try_step(batch)
        start = time.perf_counter()
        self._try_step(batch)
        step_s, main = time.perf_counter() - start, self._report.main_plan()
        table = with_fallbacks(self.explain(), self._run.steps, self._run.fallback)
        return Plan(main.document if main else self._run.plan._document, step_s, "", str(table))

    def show_plan(self) -> None:
        pass  # the submodules print theirs when they convert

    def explain(self) -> Explanation:
        return with_earlier_steps(self._report.explanation(), self._run.steps, self._steps)

    def verify(self, batch: object, tensors: list[Tensor]) -> Verification:
        return verify_attached(lambda: self._try_step(batch), self._eager, self._report)

    def predict(self, inputs: object) -> object:
        return self._eager.predict(inputs)

    def close(self) -> None:
        self.weights.release()
        self._attachment.remove()

    def tensors(self, purpose: str, batch: object) -> list[Tensor] | None:
        return [] if purpose == "train" else None

    def groups(self, step: int) -> list[Settings]:
        return []

    def prepare_evaluation(self, example: object) -> None:
        self._eager.prepare_evaluation(example)  # so that fit fails before it has trained an epoch

    def evaluate(self, batch: object, sums: LossSums) -> bool:
        self._eager.evaluate(batch, sums)
        return False

    def change(self) -> str | None:
        return None

    def follow_model(self, trains: bool, converts: bool) -> bool:
        return True

    def follow_optimizer(self) -> None:
        pass  # each step does

    def follow_edits(self, checks_evaluation: bool = False) -> None:
        if self._run.engine.in_call and self.weights.take_edits():
            self._run.engine.call(_native.Trainer.load_state, {})  # fit then saves this step again

    def resume(self, optimizers: list[SavedOptimizer] | None, tensors: Mapping[str, Tensor]) -> None:
        """``optimizers`` is None if the checkpoint has the state of the workers' optimizer instead."""
        checkpoint, optimizer = self._run.checkpoint, self._updates.optimizer
        if checkpoint is not None:
            if optimizers is None and checkpoint.optimizer != optimizer.name:
                raise invalid(
                    f"the checkpoint was made with optimizer = {checkpoint.optimizer}, "
                    f"this run has {optimizer.name}"
                )
            self.weights.load(checkpoint.read(with_optimizer=optimizers is None), bool(checkpoint.fallback))
            if optimizers is not None:
                with self.weights.for_optimizer():
                    self._updates.load_python_state(optimizers, tensors)
            elif optimizer.name == "rmsprop":  # the workers do not count its steps
                for found in (each for own in optimizer.optimizers for each in own.state.values()):
                    found["step"] = torch.tensor(float(checkpoint.progress.step))
        elif self._run.position.step:
            raise Error("the checkpoint's manifest is damaged", code="bad-file")

    def has_unsaved_weights(self) -> bool:
        return self.weights.take_edits()

    def state_dict(self, copies_frozen: bool = True) -> dict[str, Tensor]:
        if copies_frozen:
            return copy_of_module(self._model, self._run.weights)
        return state.uncompiled(self._model).state_dict()

    def changed_tensors(self) -> set[str]:
        return self.weights.changed()

    def export(self, path: str, max_shard_bytes: int) -> None:
        self.weights.export(path, max_shard_bytes, self._run.sources.paths)

    def write_model(self, run_dir: Path, ends_fit: bool = False) -> None:
        if not ends_fit:  # the folder must match a checkpoint
            self.weights.write(run_dir)

    def _checkpoint_text(self) -> str:
        """Records the model's flags, warns of what no checkpoint holds, and returns Python's state."""
        with self._eager.training_modes():
            before, self._flags = self._flags, read_flags(self._model)
        self._run.state.flags.update(self._flags.items() - before.items())
        now = self._eager.unsaved_state()
        for name in [name for name, old in self._unsaved.items() if not equal(old, now.get(name, old))][:1]:
            self._run.warn_once(
                f"{name} changes, but a resumed run starts it anew; make it a buffer of the model"
            )
        return self._run.state.text()

    def _step(self, lr_scale: float) -> tuple[float, int, float, float | None, bool]:
        """Trains on the oldest pending batch. A failed pass leaves the model as it was.

        Returns the loss, the samples, the learning rate, the gradient norm and whether it skipped the update.
        """
        step = min(self._run.batches)
        batch = self._run.batches[step]

        def recompute() -> float:
            again = self._backward(independent_copy(batch), step)
            self._clip(self._gradient_norm())
            return again

        self.weights.follow_optimizer()
        if not self._steps:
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
        self._steps += 1
        if math.isnan(loss) and not skipped:
            self._run.warn_once(
                "a loss is NaN and training goes on, as for a batch whose targets are all ignored"
            )
        return loss, samples, lr, norm if "clip_norm" in self._train else None, skipped

    @contextlib.contextmanager
    def _trial(self) -> Iterator[None]:
        """Undoes a pass. The next one starts from the same generator state, but is no repetition of it."""
        try:
            with self._eager.restoring_all():
                yield
        finally:
            self._attachment.draws.clear()

    def _try_step(self, batch: object) -> tuple[float, dict[str, Tensor]]:
        """Returns the loss and the gradients of the next step, and leaves the model as it was."""
        with contextlib.ExitStack() as stack:
            stack.callback(self._model.zero_grad)
            stack.enter_context(self._trial())
            loss = self._backward(independent_copy(batch), self._run.position.step)
            parameters = self._model.named_parameters()
            return loss, {name: each.grad.to_dense() for name, each in parameters if each.grad is not None}

    def _warm_up(self, batch: object, step: int) -> None:
        """Calls the model until no submodule converts any more.

        A call that converts leaves more in Python than later ones, and so draws other dropout masks. The
        first step of a resumed run would then differ from that step of the unbroken run.
        """
        for _ in range(_MAX_WARM_UPS):
            before = self._report.explanation().conversions
            with self._trial(), self._training(step):
                self._eager.output_on(independent_copy(batch))
            if self._report.explanation().conversions == before:
                return

    def _backward(self, batch: object, step: int) -> float:
        self._model.zero_grad()
        with self._training(step):
            loss = self._eager.loss_on(batch)
            loss.backward()  # type: ignore[no-untyped-call]
        return loss.item()

    @contextlib.contextmanager
    def _training(self, step: int) -> Iterator[None]:
        with (
            self._eager.training_modes(),
            state.without_caches(self._model),
            _seeded(self._train["seed"], step, device_of(self._model)),
            state.without_compilation(),
            torch.enable_grad(),
            torch.autocast("cpu", enabled=False),
            reporting_bad_batch(passing=Error),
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
def _seeded(seed: int, step: int, device: torch.device) -> Iterator[None]:
    """Makes the model's draws depend on the seed and the step alone, without affecting the data's."""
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
