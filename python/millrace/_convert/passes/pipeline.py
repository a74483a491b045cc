"""The ordered list of passes that rewrite the layers of every conversion. CONTRIBUTING.md explains it.

They run after the cuts, so they change neither the trace nor the layers' boundaries. Autograd derives the
backward graphs from their result.
"""

import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from ... import _native
from ..._errors import Error, invalid
from ..ir.graph import Node, Value
from ..ir.model_format import LayerEntry
from ..ir.trace import Trace
from . import cuts, debugging
from .cuts import Layer
from .fusion import attention, convolution, pointwise, rms_norm, rotary
from .fusion.rewriter import Rewriter
from .rows import skip_dead_rows
from .shares import MicrobatchProgram

_Run = Callable[[Trace, MicrobatchProgram, list[Layer]], list[Layer]]


class LayerPass(NamedTuple):
    name: str
    run: _Run
    is_optional: bool = True


def _each_layer(rewrite: Callable[[Layer], list[Node]]) -> _Run:
    return lambda trace, program, layers: [replace(layer, nodes=rewrite(layer)) for layer in layers]


def _patterns(*rules: Callable[[Rewriter, Value], None]) -> _Run:
    return _each_layer(lambda layer: Rewriter(layer.nodes, layer.results).run(rules))


def _keep_unfused(trace: Trace, program: MicrobatchProgram, layers: list[Layer]) -> list[Layer]:
    """Keeps the nodes that give a layer's FLOPs and parameter order, and that its check compares with."""
    return [replace(layer, unfused=layer.nodes) for layer in layers]


# The analyses of dead rows and of sequences know attention only in its fused form.
BEFORE_ROWS = [
    LayerPass(
        "convert.attention",
        _patterns(attention.drop_empty_cache, attention.fuse_flash, attention.fuse_decomposed),
    ),
]
AFTER_ROWS = [
    LayerPass("convert.keep_unfused", _keep_unfused, is_optional=False),
    # The other fusions come last, so that no pass above needs rules for their operators.
    LayerPass("convert.narrow_factor", _patterns(pointwise.scale_narrow_factor)),
    LayerPass("convert.rms_norm", _patterns(rms_norm.fuse, rms_norm.fuse_weight, rms_norm.fuse_casts)),
    LayerPass("convert.rotary", _patterns(rotary.fuse)),
    LayerPass("convert.gelu", _patterns(pointwise.fuse_gelu)),
    LayerPass("convert.causal_convolution", _patterns(convolution.pad_only_the_start)),
    LayerPass("convert.delay_activations", _each_layer(pointwise.delay_activations)),
]
# The graphs for a part of a sequence have their own rewrite in place of the one in the middle.
PASSES = [*BEFORE_ROWS, LayerPass("convert.dead_rows", skip_dead_rows), *AFTER_ROWS]
# The switches of the two passes that run on autograd's graphs.
IDENTITIES, WIDE_ROWS = "convert.identities", "convert.wide_rows"


def _selected(variable: str, names: set[str], known: list[str]) -> list[str]:
    """Returns the known passes among the names. C++ has checked the names without the prefix."""
    for name in sorted(name for name in names if name.startswith("convert.") and name not in known):
        raise invalid(f"{variable}: the pass '{name}' is unknown or required; expected {', '.join(known)}")
    return [name for name in known if names & {name, "all"}]


def switches() -> tuple[list[str], list[str], bool]:
    """Returns the converter's disabled passes, its passes to dump, and whether to verify."""
    disabled, dumped, verifies = _native.pass_switches()
    optional = [*(each.name for each in PASSES if each.is_optional), IDENTITIES, WIDE_ROWS]
    return (
        _selected("MILLRACE_DISABLE_PASSES", disabled, optional),
        _selected("MILLRACE_DUMP_PASSES", dumped, [each.name for each in PASSES]),
        verifies,
    )


switches()  # a misspelt name must fail now, because later the model would fall back


def layers_of(
    trace: Trace,
    program: MicrobatchProgram,
    like: Sequence[LayerEntry] = (),
    passes: Sequence[LayerPass] = (),
) -> list[Layer]:
    """Cuts the program into layers, which are those of ``like`` if it has any, and runs the passes.

    These are all, unless ``passes`` names some.
    """
    layers = cuts.cut_like(trace, program, like) if like else cuts.cut(trace, program)
    return rewritten(trace, program, layers, passes or PASSES)


def rewritten(
    trace: Trace, program: MicrobatchProgram, layers: list[Layer], passes: Sequence[LayerPass]
) -> list[Layer]:
    disabled, dumped, verifies = switches()
    for name, run, _ in (each for each in passes if each.name not in disabled):
        before, layers = layers, run(trace, program, layers)
        for old, new in zip(before, layers, strict=True):
            title = f"layer '{new.name}'"
            if name in dumped and new.nodes != old.nodes:
                for when, layer in (("before", old), ("after", new)):
                    sys.stderr.write(f"=== {when} {name}: {title}\n{debugging.dump(layer, program)}")
            if verifies and (fault := next(debugging.faults(old, new, trace, program), "")):
                raise Error(f"the graph of {title} is invalid after the pass '{name}': {fault}")
    return layers
