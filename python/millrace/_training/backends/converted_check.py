"""Compares one step of the configured run with the eager module and PyTorch's optimizer."""

import contextlib
import functools
import json
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from ... import _native
from ..._convert import Conversion, eager_step
from ..._convert.check.eager import ExactProducts, ExactSoftmax
from ..._convert.ir import half
from ..._convert.ir.model_format import has_batch_norm
from ..._convert.module.state import substituted
from ..._convert.weights import quantization
from ..._convert.weights.weights import FileWeights
from ..._formats.documents import PlanFile
from ..._reports.verification import TOLERANCES, Verification
from ..._script.config import normalizes_parts
from ..._script.devices import device_of
from .backend import RunContext

# In units of the dtype's epsilon. Each of Muon's five iterations multiplies the rounding errors in the null
# space of a gradient by 3.4445.
MUON_ROUNDING = 8 * 3.4445**5


class WithoutBfloat16(TorchFunctionMode):
    """Keeps ``torch.optim.Muon`` in the weights' dtype, in which Millrace orthogonalizes."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.to and (kwargs or {}).get("dtype") == torch.bfloat16:
            return args[0].clone()
        return func(*args, **(kwargs or {}))


class Verifier:
    def __init__(self, run: RunContext, training: Conversion) -> None:
        self.model, self.loss, self.updates, self.engine = run.model, run.loss, run.updates, run.engine
        self.config, self.plan, self.step = run.settings, run.plan._file, run.position.step
        self.training = training

    def run(self, batch: object, tensors: list[Tensor]) -> Verification:
        plan, step = self.plan, self.step
        state = self.engine.call(_native.Trainer.state_dict)
        optimizer_state = self.engine.call(_native.Trainer.optimizer_state)
        loss, gradients, updated, lr_scale, part_sizes, loss_with_codec = self.engine.call(
            _native.Trainer.try_step, tensors, self.updates.groups(step)
        )
        seed = self.config["train"].get("seed", 1)
        normalized = part_sizes if self._normalizes_parts(plan) else [sum(part_sizes)]
        with self._module_with(state) as current:
            slack = self._codec_error(current, tensors, part_sizes, seed, step) if self._encodes() else {}
            keys = {entry["name"]: entry["state_names"] for entry in self.training.manifest["tensors"]}
            before = {
                name: state[keys[name][0]] if keys[name] else current.tensors[name].clone()
                for name in gradients
            }
            eager = functools.partial(
                eager_step,
                self.model,
                batch,
                self.loss,
                self.training,
                seed=seed,
                step=step,
                part_sizes=normalized,
            )
            loss_slack = self._allow_rounding(eager, slack)
            # Tries more and more exact references. A run's softmax and products round like PyTorch's,
            # unless Millrace has its own kernels for them.
            for precision in (contextlib.nullcontext(), ExactSoftmax(), ExactProducts()):
                with precision, half.Float32Sums():
                    expected_loss, expected = eager()
                result = Verification(self._tolerance)
                result._note("the loss", max(abs(loss - expected_loss) - loss_slack, 0), abs(expected_loss))
                result._compare("gradient", gradients, expected, self._scales(expected), slack)
                if result.equal:
                    break
        self._describe(result, len(part_sizes))
        if loss_with_codec is not None:
            result.loss_with_codec, result.loss_without_codec = loss_with_codec, loss
        if self.updates.optimizer.why_not_native():
            return result
        after = self._updated_by_pytorch(before, gradients, optimizer_state, lr_scale)
        # Each side rounds the new weight, which may be far larger than its change.
        rounding = {name: 2 * torch.finfo(value.dtype).eps * value.abs() for name, value in after.items()}
        changes = [{name: side[name] - before[name] for name in before} for side in (updated, after)]
        for name, change in changes[1].items():
            if isinstance(self.updates.optimizer.owners[name], torch.optim.Muon) and change.numel():
                rounding[name] += MUON_ROUNDING * torch.finfo(change.dtype).eps * change.abs().max()
        result._compare("update", changes[0], changes[1], self._scales(changes[1]), rounding)
        return result

    @property
    def _tolerance(self) -> float:
        dtypes = {each.dtype for each in self.model.parameters() if each.is_floating_point()}
        return TOLERANCES["float64" if dtypes == {torch.float64} else "float32"]

    @property
    def _half(self) -> torch.dtype | None:
        return half.manifest_dtype(self.training.manifest)

    def _allow_rounding(
        self, eager: Callable[..., tuple[float, dict[str, Tensor]]], slack: dict[str, Tensor]
    ) -> float:
        """Adds to ``slack`` what other roundings to 16 bits do to the gradients. Returns that of the loss."""
        if self._half is None:
            return 0.0
        with half.Float32Sums():
            loss, gradients = eager(jitter=1)
        with half.Float32Sums(gradients=True):
            other_loss, others = eager(jitter=-1)
        eps = torch.finfo(self._half).eps
        for name, gradient in gradients.items():
            if gradient.numel():
                noise = (gradient.float() - others[name]).abs().max().nan_to_num(0, 0)
                slack[name] = slack.get(name, 0) + 4 * noise + 2 * eps * gradient.abs().max()
        return 4 * abs(loss - other_loss) + 2 * eps * abs(loss)

    @contextlib.contextmanager
    def _module_with(self, state: Mapping[str, Tensor]) -> Iterator[Conversion]:
        """Temporarily gives the trainer's weights to the module and to the conversion that this yields."""
        if isinstance(self.training.weights, FileWeights):
            entries = [entry for entry in self.training.manifest["tensors"] if entry["state_names"]]
            manifest, values = quantization.dequantized(
                self.training.manifest, {entry["name"]: state[entry["state_names"][0]] for entry in entries}
            )
            tensors = self.training.tensors | {
                entry["name"]: values[entry["name"]].to(getattr(torch, entry["dtype"])) for entry in entries
            }
            with substituted(self.model, tensors):
                native = _native.Model(json.dumps(manifest), tensors)
                yield replace(self.training, tensors=tensors, native=native)
            return
        changing = [
            t for t in self.training.manifest["tensors"] if t["kind"] != "constant" and t["state_names"]
        ]
        saved = {entry["name"]: self.training.tensors[entry["name"]].clone() for entry in changing}
        try:
            for entry in changing:
                self.training.tensors[entry["name"]].copy_(state[entry["state_names"][0]])
            with contextlib.ExitStack() as stack:
                if (device := device_of(self.model)).type != "cpu":  # the conversion holds copies
                    values = {name: self.training.tensors[name].to(device) for name in saved}
                    stack.enter_context(substituted(self.model, values))
                yield self.training
        finally:
            for name, value in saved.items():
                self.training.tensors[name].copy_(value)

    def _scales(self, expected: Mapping[str, Tensor]) -> Iterator[tuple[str, float]]:
        """Pairs each parameter with the largest expected magnitude in each layer that uses it."""
        for layer in self.training.manifest["layers"]:
            values = (expected[name] for name in layer["parameters"] if name in expected)
            largest = max((float(each.abs().max()) for each in values if each.numel()), default=0.0)
            yield from ((name, largest) for name in layer["parameters"])

    def _updated_by_pytorch(
        self,
        before: Mapping[str, Tensor],
        gradients: Mapping[str, Tensor],
        state: Mapping[str, Tensor],
        lr_scale: float,
    ) -> dict[str, Tensor]:
        """Applies PyTorch's update to the run's own gradients, whose rounding errors Adam would magnify."""
        weights = {name: value.clone() for name, value in before.items()}
        norm = math.hypot(*(float(gradient.double().norm()) for gradient in gradients.values()))
        clip = min(1.0, self.config["train"].get("clip_norm", math.inf) / norm) if norm else 1.0
        for name, weight in weights.items():
            weight.grad = gradients[name] * clip
        for optimizer in self.updates.optimizer.copies_for(weights, state, self.updates.groups(self.step)):
            optimizer.param_groups[0]["lr"] *= lr_scale
            with WithoutBfloat16():
                optimizer.step()
        return weights

    def _normalizes_parts(self, plan: PlanFile) -> bool:
        is_per_replica = self.config["train"].get("batch_norm") == "per_replica"
        return is_per_replica or normalizes_parts({**plan, "rule": "bsp"})

    def _encodes(self) -> bool:
        replicated = any(len(stage["ranks"]) > 1 for stage in self.plan["stages"])
        return (
            self.config["parallel"].get("codec", "none") != "none"
            and self.engine.processes > 1
            and replicated
        )

    def _codec_error(
        self, current: Conversion, tensors: list[Tensor], part_sizes: list[int], seed: int, step: int
    ) -> dict[str, Tensor]:
        """Returns the codec's error bound for each element, which an all-reduce encodes once per process."""
        relative, of_largest, absolute = _native.codec_bound(json.dumps(self.config))
        native, layers = current.native, range(len(self.training.manifest["layers"]))
        buffers = [name for layer in self.training.manifest["layers"] for name in layer["buffers"]]
        magnitude: dict[str, Tensor] = {}
        for index, count in enumerate(part_sizes):
            microbatch = native.microbatch(tensors, sum(part_sizes[:index]), count)
            scratch = {name: current.tensors[name].clone() for name in buffers}
            values: list[Tensor] = []
            passes = []
            for layer in layers:
                values, saved = native.forward(layer, microbatch, values, scratch, seed, step)
                passes.append(saved)
            back: list[Tensor | None] = [torch.ones_like(values[0])]
            for layer in reversed(layers):
                back, terms = native.backward(layer, passes.pop(), back)
                for name, term in terms.items():
                    magnitude[name] = term.abs() + magnitude.get(name, 0)
        error = {name: torch.zeros_like(value) for name, value in magnitude.items()}
        for _ in range(self.engine.processes):
            largest = max(float((value + error[name]).max()) for name, value in magnitude.items())
            for name, value in magnitude.items():
                error[name] += relative * (value + error[name]) + of_largest * largest + absolute
        return error

    def _describe(self, result: Verification, num_parts: int) -> None:
        plan, manifest, parallel = self.plan, self.training.manifest, self.config["parallel"]
        layout = "-".join(str(len(stage["ranks"])) for stage in plan["stages"])
        native = [] if self.updates.optimizer.why_not_native() else self.updates.optimizer.optimizers
        classes = sorted({f"torch.optim.{type(each).__name__}" for each in native})
        if not native:
            result.not_covered.append("the update, which the optimizer's own step() makes")
        result.covered += [
            f"one step in {manifest['dtype']}: the loss and all gradients against the eager module"
            + (f", and the update against {' and '.join(classes)}" if native else ""),
            f"schedule {plan['schedule']}, replicas per stage {layout}, "
            + (
                f"{self.engine.processes} processes"
                if self.engine.processes > 1
                else "threads of one process"
            ),
        ]
        if "quantized" in manifest:
            result.not_covered.append("the error of quantization: the module got the dequantized weights")
        if self._half is not None:
            result.not_covered.append(f"differences within the measured rounding error of {self._half}")
        if self._encodes():
            result.covered.append(f"codec {parallel['codec']}: differences within its error bound")
        if (boundary_codec := parallel.get("boundary_codec", "none")) != "none":
            result.not_covered.append(
                f"boundary_codec {boundary_codec}: the compared gradients are those of uncompressed tensors"
            )
        if parallel.get("assignment") == "balanced":
            result.not_covered.append("assignment balanced: this step kept the order and the padding")
        is_divided = num_parts > 1 and self._normalizes_parts(plan)
        if is_divided and has_batch_norm(manifest):
            result.not_covered.append(
                f"batch norm over the whole batch: both sides normalize each of its {num_parts} parts"
            )
        if "torch.optim.Muon" in classes:
            result.not_covered.append("Muon's rounding to bfloat16: both sides used the weights' dtype")
        if (precision := self.config["train"].get("precision", "full")) != "full":
            result.not_covered.append(f"precision {precision}: this step ran in full precision")
        advice = "run `millrace verify` on a folder from millrace.convert"
        if plan["rule"] != "bsp":
            result.not_covered.append(f"rule {plan['rule']}: this step ran under bsp; {advice}")
        if not _native.has_flush(plan["schedule"]):
            result.not_covered.append(f"the stale weights of later steps; {advice}")
        result.not_covered.append("buffer updates and evaluation mode, which conversion checks")
