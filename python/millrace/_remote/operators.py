"""Runs an operator that has a handle among its operands."""

import itertools
import weakref
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from .. import _torch
from .._convert.ir.graph import aten, encode_argument, invoke, map_leaves
from .._tensors import mapped
from .._tensors.indirect import ordinary
from . import fused_updates, slices
from .cluster import Cluster, ClusterDevice, Regrouped
from .device_choice import choose_device, size_of
from .handle import DTYPE_NAMES, Handle, View, bytes_of, location_of
from .link import WorkerLink
from .operands import StoredView, current_values, operands_at
from .recording import record
from .results import OperatorInfo, Predicted, Prediction, info_of, on_meta, predict, tensors_in
from .storage import RemoteStorage, shorten_histories, upload

# A handle has no flags for these views, so they become read-only copies.
_REPLACED = {aten._conj.default: aten._conj_physical.default, aten._neg_view.default: aten.neg.default}

# The script's memory into which operators have accumulated a worker's weight, as for a moving average: how
# often, and which weight.
accumulators = weakref.WeakKeyDictionary[torch.UntypedStorage, tuple[int, "weakref.ref[RemoteStorage]"]]()


def dispatch(op: _torch.OpOverload, args: Sequence[Any], kwargs: Mapping[str, object]) -> object:
    if op is aten.detach.default:
        return _alias(args[0], View.of(args[0]))
    if op in _REPLACED:
        result = _REPLACED[op](args[0])
        if isinstance(result, Handle):
            result.held.is_read_only = True
        return result
    info = info_of(op)
    values = info.bind(args, kwargs)
    if op is aten.tensor_split.tensor_indices_or_sections:  # the only views that depend on values
        return values[0].tensor_split(values[1].tolist(), values[2])
    if info.is_fused_update:
        if (remaining := fused_updates.queue_on_workers(info, values)) is None:
            return None
        values = remaining
    if info.is_listwise:
        return _run_listwise(info, values)
    found = slices.run(info, values)
    return _Operation(info, values).run() if found is NotImplemented else found


def _alias(handle: Handle, view: View) -> Handle:
    if torch.is_inference_mode_enabled() == handle.is_inference():
        return handle.create(handle.held, view)
    with torch.inference_mode(handle.is_inference()):  # a view is of its base's kind
        return handle.create(handle.held, view)


def _run_listwise(info: OperatorInfo, values: list[Any]) -> object:
    """Divides an operator on lists of tensors among the devices of their items."""
    count = len(values[0]) if isinstance(values[0], list | tuple) else len(values[1])
    lists = [i for i, value in enumerate(values) if isinstance(value, list | tuple) and len(value) == count]
    if (first := next((each for each in tensors_in(values) if isinstance(each, Handle)), None)) is None:
        return invoke(info.op, values)  # the rest of a fused update
    cluster = first.held.cluster
    groups, results = defaultdict(list), dict[int, Tensor]()

    def of_items(items: list[int]) -> list[Any]:
        return [[value[item] for item in items] if i in lists else value for i, value in enumerate(values)]

    for item in range(count):
        if cluster.joins_of_slices and (sliced := slices.run(info, of_items([item]))) is not NotImplemented:
            results |= zip([item], sliced or (), strict=False)
            continue
        written = [values[i][item] for i in info.written if i in lists]
        groups[choose_device(cluster, tensors_in([values[i][item] for i in lists]), written)].append(item)
    for device, items in sorted(groups.items(), key=lambda group: group[0].link is None):  # workers first
        own = of_items(items)
        has_handles = any(isinstance(each, Handle) for each in tensors_in(own))
        found: Any = _Operation(info, own).run(device) if has_handles else invoke(info.op, own)
        results |= zip(items, found or (), strict=False)
    return [results[item] for item in range(count)] if info.returned else None


class _Operation:
    def __init__(self, info: OperatorInfo, values: list[Any]) -> None:
        self._info, self._values, self._tensors = info, values, tensors_in(values)
        self._first = next(each for each in self._tensors if isinstance(each, Handle))
        self._cluster: Cluster = self._first.held.cluster
        self._written = tensors_in([values[index] for index in info.written]) if info.written else []

    def run(self, device: ClusterDevice | None = None) -> object:
        info, tensors = self._info, self._tensors
        with self._cluster.lock:
            if info.changes_view:
                return self._change_view()
            if any(each.layout != torch.strided or each.is_nested or each.is_meta for each in tensors):
                return self._run_here()
            torch_device = self._values[info.names.index("device")] if "device" in info.names else None
            if torch_device is not None and not _is_same_device(torch_device, self._first.device):
                return self._run_on_meta() if torch_device.type == "meta" else self._run_here()
            prediction = predict(info, self._values, tensors)
            if prediction is not None and prediction.needs_no_values:
                return self._returned(prediction, itertools.repeat(None))
            for each in self._written:  # a watcher may run a call, and that may move weights
                if isinstance(each, Handle):
                    each.held.tell_watchers()
            while True:
                regroupings = self._cluster.regroupings
                try:
                    shorten_histories(self._cluster)
                    return self._compute(prediction, device)
                except Regrouped:  # its worker was lost, so it has not run
                    if self._cluster.regroupings == regroupings:
                        raise

    def _compute(self, prediction: Prediction | None, device: ClusterDevice | None) -> object:
        info, tensors = self._info, self._tensors
        if info.draws(self._values):
            return self._draw()
        device = (
            device if device and not device.is_lost else choose_device(self._cluster, tensors, self._written)
        )
        can_go = info.runs_on_workers and all(each.dtype in DTYPE_NAMES for each in tensors)
        if torch.get_default_dtype() is not torch.float32:  # the workers', which integers are divided in
            can_go = can_go and any(each.is_floating_point() or each.is_complex() for each in tensors)
        if (
            device.torch_device.type == "cpu" and self._cluster.gpus
        ):  # a GPU's worker finds this out by itself
            can_go = (
                can_go and _torch.has_computed_kernel(info.name, "CPU") and "overrideable" not in info.name
            )
        if device.link is None or not can_go:
            return self._run_here()
        is_loading = info.op is aten.copy_.default and not isinstance(tensors[-1], Handle)
        if is_loading and _fills_storage(self._first):
            return self._overwrite(self._values[1])
        if info.is_copy and prediction and not self._first.held.number and not self._first.held.was_cloned:
            return self._copy_unsent()
        if prediction is None and (self._written or not _may_depend_on_values(info)):
            return self._run_here()
        return self._run_on_worker(device, device.link, prediction)

    def _draw(self) -> object:
        """Runs a random operator in the script, so that it uses the script's generator as PyTorch does."""
        info, (like, *rest) = self._info, self._values
        if not (info.ignores_values or info.is_random_fill) or not isinstance(like, Handle):
            return self._run_here()
        # The strides decide the order of the draws. The old values are not fetched.
        blank = torch.empty_strided(like.shape, like.stride(), dtype=like.dtype, device=like.device)
        drawn: Any = invoke(info.op, [blank, *rest])
        if not self._written or self._written[0] is not like:
            return drawn
        if info.op is aten.bernoulli_.float:  # dropout's mask takes one byte per element
            return like.zero_().masked_fill_(drawn.bool(), 1)
        return like.copy_(drawn)

    def _returned(self, prediction: Prediction | None, new: Iterator[Tensor | None]) -> object:
        """Builds the operator's results. ``new`` has an item for each of the prediction's ``tensors``."""

        def tensor(leaf: object) -> object:
            made = next(new)
            if not isinstance(leaf, Predicted):
                return leaf
            if leaf.operand is None:
                return made
            base = self._tensors[leaf.operand]
            return _alias(base, leaf.view) if isinstance(base, Handle) else leaf.view.on(bytes_of(base))

        if prediction is None:
            found: Iterator[object] = iter([list(new)] if any(self._info.returns_list) else new)
        else:
            found = (
                list(map(tensor, each)) if isinstance(each, list) else tensor(each)
                for each in prediction.results
            )
        results = [next(found) if index is None else self._values[index] for index in self._info.returned]
        return results[0] if len(results) == 1 else tuple(results) or None

    def _run_on_worker(
        self, device: ClusterDevice, link: WorkerLink, prediction: Prediction | None
    ) -> object:
        info, cluster, tensors = self._info, self._cluster, self._tensors
        written = self._written + self._statistics()
        away = [each for each in written if location_of(each, cluster) is not device]
        reads, records = not info.ignores_values, not link.has_only_copies
        operands = operands_at(cluster, device, tensors, keeps=not away, records=records) if reads else []
        if device.is_lost:
            raise Regrouped(f"{device.name} was lost", code="peer-lost")
        refs = [each.ref for each in operands] if reads else [View.of(each).ref(0) for each in tensors]
        step = record(info, self._values, tensors, operands, self._first.device) if records else None
        ids = set(map(id, written))
        targets = {held for each, (held, _) in zip(tensors, operands, strict=False) if id(each) in ids}
        for held in targets:
            held.before_write(is_recorded=step is not None)
        command = {"do": "op", "op": info.name, "in": refs, "device": device.index} | self._arguments()
        made: list[Any]
        if prediction is not None and self._is_confirmed(device, prediction):
            made = [self._new_handle(device, each) for each in prediction.tensors]
            outputs = [None if each is None else View.of(each).ref(each.held.number) for each in made]
            link.may_have_failed = True
            cluster.send(link, command | {"out": outputs})
        else:
            (found,) = cluster.ask(link, command).answers
            made = [ref and self._first.from_worker(cluster, device, ref) for ref in found]
            prediction = self._confirm(device, prediction, made)
        if step is not None:
            step.note_results(operands, targets, made)
        if (info.ignores_values or info.is_copy) and made[0] is not None:
            made[0].held.follow(self._first.held)
        for tensor, operand in zip(tensors, operands, strict=False) if away else ():
            if any(tensor is each for each in away):
                _write_back(tensor, operand, self._first)
        return self._returned(prediction, iter(made))

    def _statistics(self) -> list[Tensor]:
        """Returns the running statistics that a batch normalization updates."""
        info = self._info
        modes = (
            self._values[i] for i, name in enumerate(info.names) if name in ("training", "use_input_stats")
        )
        return (
            tensors_in([self._values[i] for i in info.statistics]) if info.statistics and all(modes) else []
        )

    def _arguments(self) -> dict[str, object]:
        info, values, numbers = self._info, list(self._values), itertools.count()
        if info.ignores_values and "device" in info.names:
            values[info.names.index("device")] = self._first.device

        def encode(leaf: Any) -> object:
            if isinstance(leaf, Tensor):
                return {"value": str(next(numbers))}
            if isinstance(leaf, torch.device):  # the worker puts in its own
                return {"device": "cpu"}
            return None if isinstance(leaf, torch.Generator) else encode_argument(leaf, {})

        return {"args": map_leaves(values, encode)}

    def _new_handle(self, device: ClusterDevice, predicted: Predicted | None) -> Handle | None:
        if predicted is None or predicted.operand is not None:
            return None
        held = RemoteStorage(self._cluster, device, predicted.view.end)
        held.number = next(self._cluster.numbers)
        return self._first.create(held, predicted.view)

    # The meta device does not know the shapes and dtypes of a kernel's side results, such as a workspace. So
    # the first call of an operator with several results waits for them.
    def _kind_of_call(self, device: ClusterDevice) -> tuple[object, ...]:
        flags = (each for each in self._values if each is None or isinstance(each, bool))
        return (device.torch_device.type, *(each.dtype for each in self._tensors), *flags)

    def _is_confirmed(self, device: ClusterDevice, prediction: Prediction) -> bool:
        return len(prediction.results) <= 1 or self._info.checked.get(self._kind_of_call(device), False)

    def _confirm(
        self, device: ClusterDevice, prediction: Prediction | None, made: list[Handle | None]
    ) -> Prediction | None:
        """Returns the prediction if the results have its dtypes and shapes."""
        if prediction is None:
            return None
        found = [None if each is None else View.of(each)[:2] for each in made]
        is_right = found == [each and each.view[:2] for each in prediction.tensors]
        self._info.checked.setdefault(self._kind_of_call(device), is_right)
        return prediction if is_right else None

    def _run_here(self) -> object:
        """Runs the operator in the script, on fetched values."""
        written = [each for each in self._written + self._statistics() if isinstance(each, Handle)]
        targets = {each.held: self._writable(each.held) for each in written}
        read = [each for each in self._tensors if isinstance(each, Handle) and each.held not in targets]
        plain = dict(zip(map(id, read), current_values(read), strict=True))
        self._note_accumulation()

        def argument(leaf: object) -> object:
            if not isinstance(leaf, Handle):
                return leaf
            if leaf.held in targets:
                plain.setdefault(id(leaf), View.of(leaf).on(targets[leaf.held]))
            return plain[id(leaf)].to(leaf.device)

        values = map_leaves(self._values, argument)
        found = invoke(self._info.op, values)
        for held, target in targets.items():
            if held.device.link is not None:
                held.replace(target)
        for each in written:
            if plain[id(each)].shape != each.shape:  # an `out` argument was resized
                adopt_values(each, plain[id(each)])
        fetched = {_torch.storage_id(each) for each in plain.values()}

        def result(leaf: object) -> object:
            is_alias = (
                isinstance(leaf, Tensor) and _torch.has_storage(leaf) and _torch.storage_id(leaf) in fetched
            )
            return leaf.clone() if is_alias else leaf  # type: ignore[attr-defined]

        returned = zip(
            [found] if len(self._info.returned) == 1 else found or (), self._info.returned, strict=True
        )
        results = [
            map_leaves(each, result) if index is None else self._values[index] for each, index in returned
        ]
        return results[0] if len(results) == 1 else tuple(results) or None

    @staticmethod
    def _writable(held: RemoteStorage) -> Tensor:
        if held.location().link is not None:
            return held.values().to(held.cluster.script_device.torch_device, copy=True)
        held.before_write()
        return held.values()

    def _note_accumulation(self) -> None:
        if self._info.op is aten.copy_.default or self._info.written != [0]:
            return
        targets, *operands = (tensors_in([value]) for value in self._values)
        for sources in (each for each in operands if len(each) == len(targets)):
            for target, source in zip(targets, sources, strict=True):
                if not isinstance(source, Handle) or isinstance(target, Handle) or not source.held.is_weight:
                    continue
                is_own = _torch.has_storage(target) and not mapped.in_foreign_memory({"": target})
                if is_own and size_of(target) == source.held.size:
                    count, _ = accumulators.get(target.untyped_storage(), (0, None))
                    accumulators[target.untyped_storage()] = count + 1, weakref.ref(source.held)

    def _run_on_meta(self) -> object:
        return invoke(
            self._info.op, map_leaves(self._values, lambda x: on_meta(x) if isinstance(x, Handle) else x)
        )

    def _overwrite(self, source: Tensor) -> Handle:
        """Replaces all values, as in loading a state dict. A weight is sent only when it is needed."""
        target, held = self._first, self._first.held
        with torch.inference_mode(False):
            values = (
                mapped.empty_in_file(held.size)
                if held.is_weight
                else source.new_empty(held.size, dtype=torch.uint8)
            )
        View.of(target).on(values).copy_(source)
        held.replace(values)
        if not held.is_weight:
            upload([held])
        return target

    def _copy_unsent(self) -> Handle:
        """Copies or casts a tensor that its worker lacks so far. The result is not sent either."""
        source = self._first
        source.held.was_cloned = True  # what is copied again and again, as under autocast, must be sent
        if (
            self._info.op is aten.clone.default
            and _fills_storage(source)
            and self._values[1] in (None, torch.preserve_format)
        ):
            return source.create(source.held.clone(), View.of(source))
        result: Tensor = invoke(self._info.op, [source.current(), *self._values[1:]])
        held = RemoteStorage(self._cluster, source.held.device, size_of(result))
        held.copy = held.example = mapped.in_file(bytes_of(result), may_share=True)
        held.follow(source.held)
        return source.create(held, View.of(result))

    def _change_view(self) -> object:
        """Changes the shape or the storage of an operand in place."""
        target = self._values[0]
        if self._info.op is aten.set_.source_Tensor and isinstance(target, Handle):
            adopt_values(target, self._values[1])
            return target
        if _torch.opname(self._info.op) == "set_":
            raise NotImplementedError("set_ cannot share memory with a worker; assign to .data instead")
        if not isinstance(target, Handle):
            return self._run_on_meta()
        changed = invoke(
            self._info.op, map_leaves(self._values, lambda x: on_meta(x) if isinstance(x, Tensor) else x)
        )
        if View.of(changed).end > target.held.size:
            adopt_values(target, invoke(self._info.op, [target.current().clone(), *self._values[1:]]))
        else:
            with _torch.no_dispatch():
                target.as_strided_(changed.shape, changed.stride(), changed.storage_offset())
            target.note_change(target.held)
        return target


def adopt_values(handle: Handle, values: Tensor) -> None:
    """Makes the handle an alias of another tensor, as assigning to ``data`` does."""
    old = handle.held
    if isinstance(values, Handle):
        held = values.held
    else:
        values = ordinary(values).to(handle.device)
        held = RemoteStorage(old.cluster, old.cluster.script_device, values.untyped_storage().nbytes())
        held.copy = bytes_of(values)
    with torch.inference_mode(handle.is_inference()):
        _torch.set_data(handle, handle.create(held, View.of(values)))
    handle.note_change(held)
    if old.is_weight and held is not old:
        held.is_weight, held.is_frozen, held.leader = True, old.is_frozen, None
        for follower in old.followers():
            follower.follow(held)


def _write_back(tensor: Tensor, operand: StoredView, like: Handle) -> None:
    tensor.copy_(like.create(operand.held, operand.view).current())


def _fills_storage(handle: Handle) -> bool:
    view = View.of(handle)
    return view.offset == 0 and view.end == size_of(handle) == handle.held.size > 0 and 0 not in view.strides


def _is_same_device(wanted: torch.device, own: torch.device) -> bool:
    return wanted.type == own.type and (wanted.index is None or wanted.type == "cpu" or wanted == own)


def _may_depend_on_values(info: OperatorInfo) -> bool:
    """Whether a worker should run it without a prediction. Any other such call runs in the script."""
    is_simple = not any(info.returns_list) or len(info.returns_list) == 1
    return is_simple and (torch.Tag.dynamic_output_shape in info.op.tags or info.op.namespace == "millrace")
