"""Calls a trainer's model and loss in Python."""

import contextlib
import copy
from collections.abc import Collection, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from ... import _torch
from ..._convert.capture import effects
from ..._convert.module import lazy, state
from ..._convert.module.batch import Loss, call_model, copy_batch, count_samples, loss_of, split_batch
from ..._convert.rejection import reporting_bad_batch, unsupported
from ..._errors import Error, invalid, warn
from ..._script.devices import device_of, moved
from ..data.columns import Columns
from ..data.data import LossSums
from ..serialization import pack

_LAYERS_WITH_PARTS = (torch.nn.MultiheadAttention, _torch.BatchNorm)


class EagerModel:
    def __init__(self, model: torch.nn.Module, loss: Loss | None) -> None:
        self.model, self.loss = model, loss
        self.columns = Columns(model, hides_text=False)
        self._modes: dict[torch.nn.Module, bool] = {}
        self._not_training: Collection[torch.nn.Module] = ()
        self._has_loss_in_eval = True

    def has_values(self) -> bool:
        return not any(tensor.is_meta for tensor in (*self.model.parameters(), *self.model.buffers()))

    def samples(self, batch: object) -> int:
        return count_samples(*split_batch(self.columns.adapt(batch), self.loss is not None))

    def note_modes(self) -> None:
        if self.model.training:
            self._modes = {module: module.training for module in self.model.modules()}

    @contextlib.contextmanager
    def training_modes(self) -> Iterator[None]:
        """Temporarily gives a model in ``eval()`` the modes that it last trained with."""
        self.note_modes()
        with contextlib.ExitStack() as stack:
            if not self.model.training:
                for module in self.model.modules():
                    stack.callback(setattr, module, "training", module.training)
                stack.callback(self.model.train, False)  # an override may do more than set flags
                self.model.train()
                for module, training in self._modes.items():
                    module.training = training
            for module in self._not_training:
                stack.enter_context(state.patched(module, "training", False))
            yield

    def in_evaluation_mode(
        self, modules: Collection[torch.nn.Module]
    ) -> contextlib.AbstractContextManager[None]:
        """Makes ``training_modes`` leave these modules in ``eval()``, but not their submodules."""
        return state.patched(self, "_not_training", modules)

    def restoring_buffers(self) -> contextlib.ExitStack:
        return _restoring([_torch.buffers(module) for root in self._roots() for module in root.modules()])

    @contextlib.contextmanager
    def restoring_all(self) -> Iterator[None]:
        """Undoes a trial pass, which may write into attributes and weights, as a momentum encoder does."""
        with self.restoring_buffers() as stack:
            stack.enter_context(effects.undone({"model": self.model, "loss": self.loss}))
            for root in self._roots():
                stack.callback(state.GeneratorStates(root).rewind)
                stack.callback(_restore_attributes, root, state.ModuleSnapshot(root))
                stack.enter_context(
                    _restoring([h for each in root.modules() for h in (_torch.parameters(each), vars(each))])
                )
            yield

    def unsaved_state(self) -> dict[str, object]:
        """Copies the numbers and tensors that checkpoints omit: attributes, and the loss's buffers."""
        return {
            f"{path}.{key}": pack(value)
            for root in self._roots()
            for path, module in root.named_modules(prefix="model" if root is self.model else "loss")
            for key, value in (vars(module) | ({} if root is self.model else _torch.buffers(module))).items()
            if type(value) in (int, float)
            or (type(value) is Tensor and value.layout == torch.strided and not value.is_meta)
        }

    def _roots(self) -> list[torch.nn.Module]:
        return [each for each in (self.model, self.loss) if isinstance(each, torch.nn.Module)]

    def _adapted(self, batch: object) -> object:
        """Moves a host batch to the model's device. One that is partly there stays so, as for its lengths."""
        batch, device = self.columns.adapt(batch), device_of(self.model)
        if device.type == "cpu":
            return batch
        tensors = (leaf for leaf in _torch.tree_leaves(batch) if isinstance(leaf, Tensor))
        return moved(batch, device) if all(each.is_cpu for each in tensors) else batch

    def output_on(self, batch: object) -> tuple[object, object]:
        """Returns the model's output and the batch's target."""
        inputs, target = split_batch(self._adapted(batch), self.loss is not None)
        if count_samples(inputs, target) == 0:
            raise invalid("a batch must hold at least one sample")
        return call_model(state.uncompiled(self.model), inputs), target

    def loss_on(self, batch: object) -> Tensor:
        with reporting_bad_batch(passing=Error):
            output, target = self.output_on(batch)
            loss = loss_of(output, self.loss, target)
            loss.item()  # fails for a batch on the meta device
        if torch.is_grad_enabled() and not loss.requires_grad:
            reason = "the loss depends on no trainable parameter"
            raise unsupported("", reason, "check requires_grad and the optimizer's parameters")
        return loss

    def initialize(self, batch: object) -> None:
        """Gives lazy modules their weights."""
        with self.training_modes():
            lazy.initialize(self.model, lambda: self.loss_on(independent_copy(batch)), (), {})

    def try_batch(self, purpose: str, batch: object, gradients: bool) -> None:
        """Raises if PyTorch cannot run it. The model, the batch and the generators stay as they are."""
        if purpose == "train":
            self.initialize(batch)
        with (
            self.restoring_all(),
            self.training_modes(),
            state.borrowed(self.model, purpose == "train"),
            torch.set_grad_enabled(gradients),
        ):
            (self.predict if purpose == "predict" else self.loss_on)(independent_copy(batch))

    def predict(self, inputs: object) -> object:
        with state.borrowed(self.model, training=False), reporting_bad_batch(passing=Error):
            return call_model(state.uncompiled(self.model), self._adapted(inputs))

    def prepare_evaluation(self, batch: object) -> None:
        """Raises for a bad batch. A detector may return its losses in training mode only."""
        if not self._has_loss_in_eval:
            return
        try:
            self.try_batch("evaluate", batch, gradients=False)
        except Error as error:
            self.try_batch("train", batch, gradients=False)
            self._has_loss_in_eval = False
            warn(
                "the evaluation's loss is computed in training mode, with only the innermost modules, such "
                f"as dropout and batch norm, in eval(); with all in eval(), {error.message}"
            )

    @contextlib.contextmanager
    def _modes_for_loss(self) -> Iterator[None]:
        with state.borrowed(self.model, training=False), contextlib.ExitStack() as stack:
            if not self._has_loss_in_eval:
                stack.enter_context(self.restoring_all())
                for module in self.model.modules():
                    module.training = bool(_torch.children(module)) and not isinstance(
                        module, _LAYERS_WITH_PARTS
                    )
            yield

    def evaluate(self, batch: object, sums: LossSums) -> None:
        """Adds a batch. As in a conversion, a cross-entropy counts by its valid targets."""
        with self._modes_for_loss(), _Classifications() as found:
            loss = self.loss_on(batch).item()
        samples = self.samples(batch)
        term = found.terms[0] if len(found.terms) == 1 else LossSums(weight=samples)
        weight = term.weight if term.loss == loss or not term.weight else samples
        sums.loss += loss * weight if weight else 0.0
        sums.weight += weight
        sums.samples += samples
        sums.correct += term.correct
        sums.predictions += term.predictions


class _Classifications(TorchFunctionMode):
    """Records each loss on class indices. ``loss`` is its value if it is a mean."""

    def __init__(self) -> None:
        super().__init__()
        self.terms: list[LossSums] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func in (functional.cross_entropy, functional.nll_loss) and not args[1].is_floating_point():
            scores, target = args[:2]
            valid = target != kwargs["ignore_index"]
            weights = valid if kwargs["weight"] is None else kwargs["weight"][target[valid].long()]
            correct = (scores.argmax(min(1, scores.dim() - 1)) == target) & valid
            mean = result.item() if kwargs["reduction"] == "mean" else torch.nan
            self.terms.append(LossSums(mean, float(weights.sum()), 0, int(correct.sum()), int(valid.sum())))
        return result


def _restore_attributes(model: torch.nn.Module, before: state.ModuleSnapshot) -> None:
    """Restores a snapshot, but keeps the interceptors of an attached model, which hold its conversions."""
    interceptors = {module: getattr(module, _torch.COMPILED_CALL) for module in model.modules()}
    before.restore()
    for module, interceptor in interceptors.items():
        if interceptor is not None:
            vars(module)[_torch.COMPILED_CALL] = interceptor


def _restoring(namespaces: list[dict[str, Any]]) -> contextlib.ExitStack:
    def restore(namespace: dict[str, Any], name: str, tensor: Tensor, memory: Tensor, values: Tensor) -> None:
        namespace[name] = tensor
        if not torch.equal(tensor, values):
            tensor.data = memory.copy_(values)

    stack = contextlib.ExitStack()
    for namespace in namespaces:
        for name, each in namespace.items():
            if (
                type(each) in (Tensor, torch.nn.Parameter)
                and each.layout == torch.strided
                and not each.is_meta
            ):
                stack.callback(restore, namespace, name, each, each.data, each.data.clone())
    return stack


def independent_copy(batch: object) -> object:
    """Copies a batch for a trial. The model may write into its objects too, such as a graph."""
    batch = copy_batch(batch)
    with contextlib.suppress(TypeError, RuntimeError):
        return copy.deepcopy(batch)
    return batch
