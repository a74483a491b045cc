"""Runs the operators and modules of PyTorch's own tests through parallelize, against eager PyTorch.

Each entry is converted on one of its samples, and then gets batches with other values and sizes. Outputs,
gradients and errors must be PyTorch's, whether a call runs on the workers or in Python.
"""

import argparse
import collections
import copy
import gc
import itertools
import multiprocessing
import os
import sys
import tempfile
import warnings
from functools import partial

import torch
from torch import nn
from torch.testing._internal.common_methods_invocations import op_db
from torch.testing._internal.common_modules import module_db
from torch.utils import _pytree as pytree

import millrace

LAYOUT = {"replicas": 2, "threads": 1}
TIMEOUT_S = 600
TOLERANCE = 1e-3  # of a tensor's largest element: float32, and some samples are badly conditioned
MOST_SAMPLES = 40  # to choose from
DTYPES = (torch.float32, torch.complex64, torch.int64, torch.bool)
UNINITIALIZED = ("empty", "new_empty", "resize_", "resize_as_")
# PyTorch itself reads out of bounds if their data no longer fit their offsets or strides.
FIXED_SIZES = ("_segment_reduce", "as_strided", "_unsafe_masked_index", "linalg.ldl_solve")
# With repeated rows their gradient is undefined, and its digits are rounding noise.
NEED_FULL_RANK = ("linalg.qr", "pinverse")
FAILURES = ("wrong", "raises", "crashes")


class Applied(nn.Module):
    """A function with fixed arguments, apart from the tensors. One without weights gets a gain."""

    def __init__(self, function, arguments):
        super().__init__()
        self.gain = nn.Parameter(torch.ones(()))
        self.function = function
        parts, tree = pytree.tree_flatten(arguments, lambda part: isinstance(part, torch.Size))
        others = [None if torch.is_tensor(part) else [part] for part in parts]

        def fill(tensors):
            given = iter(tensors)
            return pytree.tree_unflatten([part[0] if part else next(given) for part in others], tree)

        self.fill = fill

    def forward(self, *tensors):
        scales = len(list(self.parameters())) == 1
        given = [each * self.gain if scales and each.requires_grad else each.clone() for each in tensors]
        args, kwargs = self.fill(given)
        result = self.function(*args, **kwargs)
        return tuple(result) if isinstance(result, tuple) else result


def tensors_in(tree):
    return [part for part in pytree.tree_leaves(tree) if torch.is_tensor(part)]


def operator_samples(info):
    """Each is a way to build the function, and its arguments."""
    for dtype in itertools.islice((each for each in DTYPES if info.supports_dtype(each, "cpu")), 1):
        learns = info.supports_autograd and dtype in info.supported_backward_dtypes("cpu")
        learns &= dtype.is_floating_point or dtype.is_complex
        for sample in info.sample_inputs("cpu", dtype, requires_grad=learns):
            yield lambda: info.op, ((sample.input, *sample.args), sample.kwargs)


def module_samples(info):
    for sample in info.module_inputs_func(info, "cpu", torch.float32, requires_grad=True, training=False):
        if (given := sample.forward_input) is not None:
            options = sample.constructor_input
            yield (
                lambda options=options: info.module_cls(*options.args, **options.kwargs).eval(),
                (given.args, given.kwargs),
            )


ENTRIES = {info.full_name: (operator_samples, info) for info in op_db}
ENTRIES |= {info.name: (module_samples, info) for info in module_db}


def chosen_samples(name, count):
    """Those with the most dimensions that can change come first."""

    def freedom(sample):
        tensors = tensors_in(sample[1])
        is_usable = tensors and all(each.numel() and each.layout == torch.strided for each in tensors)
        return min(3, sum(size > 1 for size in tensors[0].shape)) if is_usable else -1

    generate, info = ENTRIES[name]
    return sorted(itertools.islice(generate(info), MOST_SAMPLES), key=freedom, reverse=True)[:count]


def resized(name, tensor, old, new):
    """Repeats or drops entries, in every dimension of the old size."""
    for dim, size in enumerate(tensor.shape):
        tensor = tensor.index_select(dim, torch.arange(new) % old) if size == old else tensor
    return tensor + torch.rand_like(tensor) if name in NEED_FULL_RANK else tensor


def batches(name, first):
    """The sample; other values, among them zeros and negative ones; and other sizes."""

    def changed(function, also_integers=False):
        return [
            function(each.detach()).requires_grad_(each.requires_grad)
            if each.is_floating_point() or each.is_complex() or also_integers
            else each
            for each in first
        ]

    yield "the sample", first
    if not first or any(each.layout != torch.strided for each in first):
        return
    yield "other values", changed(lambda each: each * (0.5 + torch.rand(each.shape) / 2).to(each.dtype))
    yield "negated values", changed(torch.neg)
    yield "zeros", changed(lambda each: each * (torch.rand(each.shape) < 0.3))
    shape = first[0].shape
    if shape and 0 not in shape and not name.startswith(FIXED_SIZES):
        middle = shape[len(shape) // 2]
        changes = [(shape[0], shape[0] + 3), (shape[-1], 2 * shape[-1] + 1), (middle, 2), (middle, 1)]
        for old, new in dict.fromkeys(changes):
            if old not in (1, new):
                yield f"size {new} for {old}", changed(partial(resized, name, old=old, new=new), True)


def outcome(model, batch):
    """The outputs and gradients by name, or the exception."""
    inputs = [each.detach().clone().requires_grad_(each.requires_grad) for each in batch]
    model.zero_grad()
    torch.manual_seed(0)
    try:
        outputs = pytree.tree_leaves(model(*inputs))
        roots = [each for each in tensors_in(outputs) if each.requires_grad and each.layout == torch.strided]
        generator = torch.Generator().manual_seed(0)
        seeds = [torch.rand(each.shape, dtype=each.dtype, generator=generator) for each in roots]
        torch.autograd.backward(roots, seeds)
    except Exception as error:
        return error
    found = {f"output {index}": each for index, each in enumerate(outputs)}
    found |= {f"the gradient of input {index}": each.grad for index, each in enumerate(inputs)}
    weights = [(name, each) for name, each in model.named_parameters() if name != "gain"]
    return found | {f"the gradient of {name}": each.grad for name, each in weights}


def difference(actual, expected, has_values):
    """How two outcomes differ, if they do."""
    if isinstance(actual, Exception) and type(actual) is not type(expected):
        return "raises", repr(actual)
    if isinstance(expected, Exception):
        return None if isinstance(actual, Exception) else ("wrong", f"no error, but PyTorch has {expected!r}")
    if actual.keys() != expected.keys():
        return "wrong", f"it has {list(actual)}"
    for name, right in expected.items():
        own, scale = actual[name], 0
        if torch.is_tensor(right) and right.layout == torch.strided and right.numel():
            if not has_values and torch.is_tensor(own):
                own, right = torch.zeros_like(own), torch.zeros_like(right)
            if right.is_floating_point() or right.is_complex():
                scale = max(right.detach().abs().nan_to_num(0, 0, 0).max().item(), 0.01)
        try:
            if torch.is_tensor(right) or own != right:
                torch.testing.assert_close(own, right, rtol=0, atol=TOLERANCE * scale, equal_nan=True)
        except (AssertionError, TypeError) as error:
            return "wrong", f"{name}: {error}"
    return None


def judge(name, samples):
    """A verdict and its explanation."""
    torch.manual_seed(0)
    verdict = "skipped", "PyTorch runs none of its samples"
    for build, arguments in chosen_samples(name, samples):
        eager, first = Applied(build(), arguments), tensors_in(arguments)
        if isinstance(outcome(eager, first), Exception):
            continue
        model = millrace.parallelize(copy.deepcopy(eager), parallel=LAYOUT, verbose=False)
        for label, batch in list(batches(name, first)):
            expected, actual = outcome(eager, batch), outcome(model, batch)
            if found := difference(actual, expected, has_values=not name.startswith(UNINITIALIZED)):
                return found[0], f"on {label}, {[list(each.shape) for each in batch]}: {found[1]}"
            if batch is first and verdict[0] not in ("divided", "undivided"):
                ran = millrace.explain(model)
                verdict = ("python", ran.fallbacks) if ran.fallbacks else (divided(ran), "")
        millrace.release(model)
    return verdict


def divided(explanation):
    return "divided" if explanation.replicas == 2 else "undivided"


def judge_in_child(name, samples):
    """A fork saves the imports, and keeps a crash from ending the sweep."""
    receiver, sender = multiprocessing.Pipe(duplex=False)

    def run():
        verdict, detail = judge(name, samples)
        sender.send((verdict, " ".join(str(detail).split())[:400]))

    child = multiprocessing.get_context("fork").Process(target=run, name=name)
    child.start()
    child.join(TIMEOUT_S)
    child.kill()
    child.join()
    return receiver.recv() if child.exitcode == 0 else ("crashes", f"exit status {child.exitcode}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("entries", nargs="*", help="such as linalg.svd or nn.Conv2d; by default all")
    parser.add_argument("--samples", type=int, default=1, help="per entry (default: 1)")
    parser.add_argument("--on-workers", type=int, default=0, help="fail if fewer entries run on the workers")
    args = parser.parse_args()
    for name in set(args.entries) - ENTRIES.keys():
        parser.error(f"unknown entry {name}")
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    counts = collections.Counter()
    with tempfile.TemporaryDirectory() as os.environ["MILLRACE_CACHE"]:
        judge("nn.functional.linear", 1)  # imports what a conversion needs
        gc.freeze()  # or every child's collector would copy the imported modules
        for name in args.entries or ENTRIES:
            verdict, detail = judge_in_child(name, args.samples)
            counts[verdict] += 1
            print(f"{name:48} {verdict:9} {detail}".rstrip(), flush=True)
    gc.unfreeze()
    print(", ".join(f"{count} {verdict}" for verdict, count in counts.most_common()))
    on_workers = counts["divided"] + counts["undivided"]
    sys.exit(int(on_workers < args.on_workers or any(counts[kind] for kind in FAILURES)))


if __name__ == "__main__":
    main()
