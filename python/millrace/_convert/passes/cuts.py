"""Cuts a graph into a chain of layers."""

import itertools
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

import torch

from ..ir import sizes
from ..ir.graph import ModuleCall, Node, Value, aten, bind, dependents, flops, leaves, needed, readers
from ..ir.model_format import LayerEntry, tensors_read
from ..ir.trace import Trace
from ..rejection import unsupported
from .shares import MicrobatchProgram

_WANTED_LAYERS = 4


@dataclass
class Layer:
    name: str
    nodes: list[Node]
    previous: list[Value]  # the outputs of the layer before
    outputs: list[Value]
    updates: dict[str, Value]
    reads: dict[str, Value]  # the model's tensors that it uses
    unfused: list[Node] = field(default_factory=list)  # see `pipeline`

    @property
    def results(self) -> list[Value]:
        return [*self.outputs, *self.updates.values()]

    def given_names(self, program: MicrobatchProgram) -> dict[Value, str]:
        names = {value: f"statistic.{index}" for index, value in enumerate(program.statistics)}
        return names | {value: f"previous.{index}" for index, value in enumerate(self.previous)}


@dataclass
class _Unit:
    name: str
    nodes: list[Node] = field(default_factory=list)
    is_block: bool = False


def _is_product(node: Node) -> bool:
    """Whether it has FLOPs. Grouped products do not count, which keeps the layers of existing checkpoints."""
    return bool(flops(node)) and node.name != "_grouped_mm"


def _cost(nodes: Sequence[Node]) -> float:
    """Sums the FLOPs at nominal sizes, so that the cuts do not depend on the example."""
    nominal: dict[str, int] = defaultdict(lambda: 128)
    return sum(abs(sizes.evaluate(flops(node), nominal)) for node in nodes if _is_product(node))


class _Cutter:
    """Places each node in one layer, or lets it float: every layer that needs it then computes it.

    Views of weights float, and so do cheap values that depend on no weight, such as masks.
    """

    def __init__(self, trace: Trace, program: MicrobatchProgram, buffers: Collection[str]) -> None:
        self.trace, self.program = trace, program
        self.given = set(program.statistics)
        self.nodes = needed(
            program.nodes, [*program.outputs, *program.updates.values()], self.given.__contains__
        )
        names = [name for name in trace.sources if name in trace.weights or name in buffers]
        self.weight_of = {trace.sources[name]: name for name in names}
        signals = dependents(self.nodes, [value for value in trace.inputs if value.dtype.is_floating_point])
        anchored = {trace.key, *self.weight_of, *trace.differentiated}
        self.placed: list[Node] = []
        for node in self.nodes:
            source = self.weight_of.get(node.args[0]) if node.op.is_view else None
            if source and source not in program.updates:
                self.weight_of.update(dict.fromkeys(node.results, source))
                anchored.update(node.results)
            elif not anchored.isdisjoint(node.inputs) or (flops(node) and node.results[0] in signals):
                self.placed.append(node)
                anchored.update(node.results)
        self._total_cost = _cost(self.placed)
        uses, places = readers(self.placed), {node: index for index, node in enumerate(self.placed)}
        self.buffer_uses = {  # the placed nodes that read or update each changing buffer
            name: sorted(places[node] for node in (*uses[trace.sources[name]], new.node) if node in places)
            for name, new in program.updates.items()
        }

    def weights(self, nodes: Sequence[Node]) -> list[str]:
        return [self.weight_of[value] for node in nodes for value in node.inputs if value in self.weight_of]

    def units(self, nodes: Sequence[Node], depth: int = 0, name: str = "model") -> list[_Unit]:
        """Groups the nodes into the calls of blocks and leaves, and the operators between them."""
        result = []
        for scope, group in itertools.groupby(nodes, lambda node: node.scope[depth : depth + 1]):
            members = list(group)
            if not scope:
                result.append(_Unit(name, members))
                continue
            inner = {call for node in members for call in node.scope[depth + 1 :]}
            share = _cost(members) / (self._total_cost or 1)
            if _is_numbered(scope[0]):
                splits = share > 1 / 16 and _repeats_blocks(members, depth + 1)
            else:
                splits = any(map(_is_numbered, inner)) or share > 1 / 16
            if splits and inner:
                result += self.units(members, depth + 1, scope[0].path)
            else:
                result.append(_Unit(scope[0].path, members, is_block=bool(inner) and _cost(members) > 0))
        return result

    def starts(self) -> dict[int, str]:
        """Returns the names of the layers, by the index of their first placed node."""
        starts: dict[int, str] = {}
        index, start, after_block, is_open, follows_weights = 0, 0, False, False, False
        for unit in self.units(self.placed):
            has_weights = bool(self.weights(unit.nodes))
            is_heavy = has_weights and _cost(unit.nodes) > 0
            if is_heavy and is_open and not unit.is_block:
                starts[start], is_open = unit.name, False  # a final norm joins the head
            elif not starts or (has_weights and (is_heavy or after_block)):
                start = index if follows_weights else 0
                starts[start] = unit.name
                is_open = after_block and not is_heavy
            if has_weights:
                after_block, follows_weights = unit.is_block, True
            index += len(unit.nodes)
        allowed = self._allowed()
        starts = {index: name for index, name in starts.items() if index in allowed} or {0: "model"}
        while len(starts) < _WANTED_LAYERS and (extra := self._extra_cut(sorted(starts), allowed)):
            starts[extra] = self.placed[extra].path or self.placed[extra].name
        return dict(sorted(starts.items()))

    def _between_selections(self) -> set[int]:
        """Returns the cuts that no value crosses whose size depends on data."""
        allowed = set(range(len(self.placed)))
        places = {value: index for index, node in enumerate(self.placed) for value in node.results}
        for index, node in enumerate(self.placed):
            for value in node.inputs:
                if value in places and sizes.depends_on_data(value.shape):
                    allowed -= set(range(places[value] + 1, index + 1))
        return allowed

    def _allowed(self) -> set[int]:
        """Returns the possible cuts that also keep all uses of a changing buffer in one layer."""
        allowed = self._between_selections()
        for uses in self.buffer_uses.values():
            if uses:
                allowed -= set(range(uses[0] + 1, uses[-1] + 1))
        return allowed

    def _extra_cut(self, starts: list[int], allowed: set[int]) -> int:
        """Finds the best further cut of a small model, before a weight product if possible; 0 if none."""
        options = []
        for start, end in itertools.pairwise([*starts, len(self.placed)]):
            for index in allowed.intersection(range(start + 1, end)):
                before, after = self.placed[start:index], self.placed[index:end]
                call = list(next(itertools.groupby(after, lambda node: node.function))[1])
                in_own_call = call[0].name == "rnn" and any(node.name == "rnn" for node in before)
                if before[-1].function == call[0].function and not in_own_call:
                    continue
                ties = not set(self.weights(before)).isdisjoint(self.weights(after))
                if not ties and self.weights(self.placed[:index]):
                    is_product = bool(self.weights(call) and self.weights(before) and _cost(call))
                    is_border = before[-1].scope != call[0].scope
                    options.append((is_product, is_border, min(_cost(before), _cost(after)), -index))
        return -max(options)[-1] if options else 0

    def follow(self, training: Sequence[LayerEntry]) -> dict[Node, int]:
        """Puts each node into the training layer that holds its weights."""
        reads = [{*each["parameters"], *each["buffers"], *tensors_read(each["forward"])} for each in training]
        owned = {name for layer in training for name in (*layer["parameters"], *layer["buffers"])}
        places: dict[Node | None, int] = {}
        current = 0
        for start, end in itertools.pairwise([*sorted(self._between_selections()), len(self.placed)]):
            group = self.placed[start:end]
            earliest = max([places.get(value.node, 0) for node in group for value in node.inputs], default=0)
            names = set(self.weights(group))
            order = [*range(max(current, earliest), len(reads)), *range(earliest, current)]
            fitting = [index for index in order if names <= reads[index]]
            fitting += [index for index in order if names & owned <= reads[index]]
            if not fitting:
                reason = "it uses its weights in another order in evaluation mode than in training"
                raise unsupported(group[0].path, reason, "call the submodules in one order")
            current = fitting[0]
            places.update(dict.fromkeys(group, current))
        return {node: places[node] for node in self.placed}

    def layers(self, names: Sequence[str], places: dict[Node, int]) -> list[Layer]:
        """Builds the layers from the last one back, since each must supply what later layers read."""
        program = self.program
        result: list[Layer] = []
        order = {value: index for index, value in enumerate(leaves([node.results for node in self.nodes]))}
        producers = {value: node for node in self.nodes for value in node.results}
        outputs = program.outputs
        for index in reversed(range(len(names))):

            def is_earlier(value: Value, index: int = index) -> bool:
                return value.node is not None and places.get(value.node, index) < index

            updates = {
                name: new for name, new in program.updates.items() if self._owner(name, places) == index
            }
            wanted = [*outputs, *updates.values()]
            found = _ancestors(wanted, producers, lambda value: value in self.given or is_earlier(value))
            nodes = sorted(found, key=lambda node: order[node.results[0]])
            read = {*wanted, *(value for node in nodes for value in node.inputs)}
            previous = sorted(filter(is_earlier, read), key=order.__getitem__)
            reads = {name: value for name, value in self.trace.sources.items() if value in read}
            if not outputs:
                outputs, zeros = [Value(torch.bool, ())], aten.zeros.default
                nodes.append(Node(zeros, bind(zeros, [[]], {"dtype": torch.bool}), [*outputs]))
                result[-1].previous = outputs
            result.append(Layer(names[index], nodes, previous, outputs, updates, reads))
            outputs = previous
        return result[::-1]

    def _owner(self, buffer: str, places: dict[Node, int]) -> int:
        return next((places[self.placed[index]] for index in self.buffer_uses[buffer]), 0)


def _ancestors(
    values: Sequence[Value], producers: Mapping[Value, Node], given: Callable[[Value], bool]
) -> set[Node]:
    """Returns the nodes that compute ``values`` from the ``given`` ones, and visits no others."""
    found, pending = set[Node](), list(values)
    while pending:
        value = pending.pop()
        if (node := producers.get(value)) and node not in found and not given(value):
            found.add(node)
            pending += node.inputs
    return found


def _is_numbered(call: ModuleCall) -> bool:
    return any(character.isdigit() for character in call.path.rpartition(".")[2])


def _repeats_blocks(nodes: Sequence[Node], depth: int) -> bool:
    """Whether the outermost numbered calls below ``depth`` include two alike with several products."""
    products = Counter(
        next(filter(_is_numbered, node.scope[depth:]), None) for node in nodes if _is_product(node)
    )
    kinds = Counter(call.kind for call, count in products.items() if call and count > 1)
    return max(kinds.values(), default=0) > 1


def cut(trace: Trace, program: MicrobatchProgram) -> list[Layer]:
    cutter = _Cutter(trace, program, program.updates)
    starts = cutter.starts()
    names, seen = [], Counter[str]()
    for name in starts.values():
        seen[name] += 1
        names.append(name if seen[name] == 1 else f"{name}_{seen[name]}")
    numbers = itertools.accumulate(int(index in starts) for index in range(len(cutter.placed)))
    return cutter.layers(
        names, {node: number - 1 for node, number in zip(cutter.placed, numbers, strict=True)}
    )


def cut_like(trace: Trace, program: MicrobatchProgram, training: Sequence[LayerEntry]) -> list[Layer]:
    """Cuts a graph in evaluation mode into the layers of the training manifest."""
    cutter = _Cutter(trace, program, {name for layer in training for name in layer["buffers"]})
    return cutter.layers([layer["name"] for layer in training], cutter.follow(training))
