"""Trains tiny architectures with parallelize and Trainer, and compares them with eager PyTorch."""

import argparse
import copy
import gc
import multiprocessing
import os
import sys
import tempfile
import warnings
from pathlib import Path

import torch
import transformers
from architecture_families import FAMILIES
from architectures import seeded
from training import eager_loss, flat, train_eagerly

from millrace import Trainer, explain, parallelize, release

CASES = {name: (family, build) for family, cases in FAMILIES.items() for name, build in cases.items()}
LAYOUT = {"stages": 2, "microbatches": 2, "threads": 1}
SHAPES = [(4, 11), (5, 18)]  # samples and length
TIMEOUT_S = 600
# Some models have float32 operators only. Each weight is rounded, so a small update has few digits.
LOSS_TOLERANCE, UPDATE_TOLERANCE, UPDATE_NORM = 1e-4, 1e-3, 0.03

HEADER = """\
# Tested architectures

A tiny version of each model takes two SGD steps on batches of different sizes, with
[`parallelize`](parallelize.md) and with [`Trainer`](python.md), given two stages and two microbatches. Both
match eager PyTorch in float32: the losses within a relative 1e-4, and the change of the weights within 1e-3
of its norm. Weights are random, dropout is off and batch norm is frozen.

The columns come from `millrace.explain`:

- **Conversion** is "whole" if nothing ran in Python, "around blocks" if the model's own code ran around
  converted submodules, and "none" otherwise.
- **Pipelined** says whether the plan that did the most work had two stages and two microbatches.
- **Native share** is the share of forward FLOPs that ran on Millrace's workers. It depends on the model's
  sizes.

This page is generated, and `./check --full` fails if it is out of date. With `requirements/full.txt`
installed:

```sh
python tests/python/architecture_sweep.py --page docs/architectures.md
python tests/python/architecture_sweep.py --explain mixtral fcos   # only these, with the reasons
```

| Family | Architecture | Conversion | Pipelined | Native share |
| --- | --- | --- | --- | --- |
"""


class Comparison:
    def __init__(self, build):
        self.case = case = seeded(build)
        torch.manual_seed(1)
        self.batches = [case.batch(*shape, seed) for seed, shape in enumerate(SHAPES)]
        for parameter in case.model.parameters():
            if parameter.count_nonzero() == 0:  # as in adapters, whose other gradients would be zero
                parameter.data.uniform_(-0.05, 0.05)
        model = copy.deepcopy(case.model)
        eager_loss(model, case.loss, copy.deepcopy(self.batches[0])).backward()
        gradients = [parameter.grad for parameter in model.parameters() if parameter.grad is not None]
        self.lr = UPDATE_NORM / torch.nn.utils.get_total_norm(gradients).item()
        model, optimizer, batches = self.start()
        self.losses = train_eagerly(model, optimizer, case.loss, batches)
        self.weights = flat(model)

    def start(self):
        model, batches = copy.deepcopy((self.case.model, self.batches))
        return model, torch.optim.SGD(model.parameters(), self.lr), batches

    def assert_matches(self, model, losses):
        torch.testing.assert_close(losses, self.losses, rtol=LOSS_TOLERANCE, atol=0)
        error = self.weights.dist(flat(model)) / self.weights.dist(flat(self.case.model))
        assert error < UPDATE_TOLERANCE, f"the update differs by {error:.1e} of its norm"

    def check_parallelize(self):
        model, optimizer, batches = self.start()
        parallelize(model, parallel=LAYOUT, verbose=False)
        self.assert_matches(model, train_eagerly(model, optimizer, self.case.loss, batches))
        explanation = explain(model)
        release(model)
        return explanation

    def check_trainer(self):
        model, optimizer, batches = self.start()
        with Trainer(model, optimizer, loss=self.case.loss, parallel=LAYOUT, verbose=False) as trainer:
            losses = [trainer.step(batch) for batch in batches]
        self.assert_matches(model, losses)


def table_row(name, explains):
    family, build = CASES[name]
    comparison = Comparison(build)
    ran = comparison.check_parallelize()
    if explains:
        print(ran, flush=True)
    comparison.check_trainer()
    conversion = "none" if ran.native_share == 0 else "around blocks" if ran.fallbacks else "whole"
    pipelined = "yes" if (ran.stages, ran.microbatches) == (2, 2) else "no"
    return f"| {family} | `{name}` | {conversion} | {pipelined} | {ran.native_share:.0%} |\n"


def row_from_child(name, explains):
    """None after a failure. A fork saves the imports, and keeps a crash from ending the sweep."""
    with tempfile.TemporaryDirectory() as folder:
        os.environ["MILLRACE_CACHE"], row = folder, Path(folder, "row")
        child = multiprocessing.get_context("fork").Process(
            target=lambda: row.write_text(table_row(name, explains)), name=name
        )
        child.start()
        child.join(TIMEOUT_S)
        child.kill()
        child.join()
        return row.read_text() if child.exitcode == 0 else None


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", help=f"by default all: {', '.join(CASES)}")
    parser.add_argument("--page", type=Path, help="write the table to this file if every case passes")
    parser.add_argument("--explain", action="store_true", help="print what ran where, and why")
    args = parser.parse_args()
    for name in set(args.cases) - CASES.keys():
        parser.error(f"unknown case {name}")
    torch.set_num_threads(1)
    transformers.logging.set_verbosity_error()
    warnings.simplefilter("ignore")
    gc.freeze()  # or every child's collector would copy the imported modules
    rows = {}
    for name in args.cases or CASES:
        rows[name] = row_from_child(name, args.explain)
        print(rows[name] or f"{name} FAILED\n", end="", flush=True)
    gc.unfreeze()
    if failed := [name for name, row in rows.items() if row is None]:
        sys.exit(f"failed: {' '.join(failed)}")
    if args.page:
        args.page.write_text(HEADER + "".join(rows.values()))


if __name__ == "__main__":
    main()
