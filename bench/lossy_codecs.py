#!/usr/bin/env python3
"""Measures what each codec does to a pretrained transformer, distilgpt2. Nothing is timed.

cuts: the first loss of two stages with each 8-bit codec, at every cut.
boundaries: the first loss of four stages with each codec, the signal that it loses, and a short training.
gradients: the signal lost of the weights' gradients, and a short training of two replicas.

Each part replaces its entry in the results. With the default results, the manual's tables are rewritten too.
"""

import json
import shutil
import sys
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import torch
from experiments.harness import Context, Settings, Training
from experiments.harness.context import scratch_context
from experiments.harness.pretrained import Logits, next_token_loss, shifted, write_data, write_task
from runner.command import Parser, run_main
from runner.pages import update
from runner.program import ROOT, default_program
from runner.results import load_results, published_file, save_results
from runner.tables import MISSING, Row, table
from torch import Tensor
from until.tasks import DistilGpt2

from millrace import _native

RESULTS = published_file("lossy_codecs")
PAGE = ROOT / "docs/methods/compression.md"
BATCH, STEPS = 4, 12
FOUR_STAGES = (3, 5, 7)  # the layers before each cut: the embedding, and two, four or all six blocks
RING_BLOCK = 1 << 21  # the values that a ring of two processes encodes at a time

Results = dict[str, Any]


@dataclass(frozen=True)
class CodecChoice:
    codec: str
    ratio: int | None = None
    trains: bool = True  # False if its error is so small, or so large, that a short training adds nothing

    def __str__(self) -> str:
        return f"`{self.codec}`" + (f" at ratio {self.ratio}" if self.ratio else "")


EIGHT_BITS = ("quantize8", "accept")
DENSE = (
    CodecChoice("bf16", trains=False),
    CodecChoice("truncate", trains=False),
    *map(CodecChoice, EIGHT_BITS),
)
GRADIENT_CHOICES = (CodecChoice("none"), CodecChoice("fp16"), *DENSE)
BOUNDARY_CHOICES = (
    CodecChoice("none"),
    CodecChoice("fp16", trains=False),
    *DENSE,
    CodecChoice("top-k", 2),
    CodecChoice("top-k", 4),
    CodecChoice("independent-top-k", 4),
    CodecChoice("top-k", 100, trains=False),
)


def signal_loss(choice: CodecChoice, tensors: list[Tensor]) -> dict[str, float]:
    """Of the tensor that loses most."""
    lost, zeroed = max(_native.signal_loss(choice.codec, choice.ratio, each) for each in tensors)
    return {"lost": lost, "zeroed": zeroed}


class CodecBenchmark:
    def __init__(self, context: Context) -> None:
        self._context, self._task = context, DistilGpt2(smoke=context.short)
        self._tables, self._first_test_loss = write_task(self._task, context.scratch)
        self._without_test = context.scratch / "without_test.safetensors"
        write_data(self._task, self._without_test, test_sequences=1)
        manifest = json.loads((context.scratch / "model/model.json").read_text())
        self._layers: list[str] = [layer["name"] for layer in manifest["layers"]]

    def cuts(self) -> Results:
        def first_loss(codec: str, cut: int) -> float:
            return float(self._pipeline(CodecChoice(codec, trains=False), (cut,))["first_loss"])

        by_cut = {
            self._layers[cut]: {codec: first_loss(codec, cut) for codec in EIGHT_BITS}
            for cut in range(1, len(self._layers))
        }
        return {"plain_loss": first_loss("none", 1), "before_layer": by_cut}

    def boundaries(self) -> Results:
        model, activations = Logits(self._task.model()), list[Tensor]()
        for cut in FOUR_STAGES:
            block = model.get_submodule(self._layers[cut - 1])
            block.register_forward_hook(lambda _module, _inputs, output: activations.append(output))
        gradients = list(torch.autograd.grad(self._loss(model), activations))
        rows = {}
        for choice in BOUNDARY_CHOICES:
            rows[str(choice)] = self._pipeline(choice, FOUR_STAGES)
            rows[str(choice)]["activations"] = signal_loss(choice, activations)
            if choice.codec != "top-k":  # which sends the exact gradient of what it kept
                rows[str(choice)]["gradients"] = signal_loss(choice, gradients)
        return {"first_test_loss": self._first_test_loss, "codecs": rows}

    def gradients(self) -> Results:
        model = Logits(self._task.model()).requires_grad_()
        embedding, *others = torch.autograd.grad(self._loss(model), list(model.parameters()))
        flat = {"blocks": torch.cat([each.flatten() for each in others]), "embedding": embedding.flatten()}
        rows = {}
        for choice in GRADIENT_CHOICES:
            layout = {"parallel.workers": 2, "parallel.plan": "data-parallel", "parallel.collective": "ring"}
            settings = {**layout, "parallel.codec": choice.codec}
            rows[str(choice)] = self._train(choice, settings, "--processes=2") if choice.trains else {}
            for name, values in flat.items():
                rows[str(choice)][name] = signal_loss(choice, list(torch.split(values, RING_BLOCK)))
        return {"first_test_loss": self._first_test_loss, "codecs": rows}

    def _loss(self, model: Logits) -> Tensor:
        inputs, target = shifted(self._task.train[0][:BATCH])
        return next_token_loss(model(inputs), target)

    def _pipeline(self, choice: CodecChoice, cuts: tuple[int, ...]) -> Results:
        spans = enumerate(pairwise((0, *cuts, len(self._layers))))
        stages = [{"layers": self._layers[begin:end], "ranks": [rank]} for rank, (begin, end) in spans]
        settings: dict[str, object] = {
            "parallel.workers": len(stages),
            "parallel.plan": self._context.write("plan.json", {"stages": stages}),
            "parallel.schedule": "1f1b",
            "parallel.boundary_codec": choice.codec,
        }
        return self._train(
            choice, settings | ({"parallel.boundary_ratio": choice.ratio} if choice.ratio else {})
        )

    def _train(self, choice: CodecChoice, settings: Settings, *flags: str) -> Results:
        common: dict[str, object] = {"train.batch": BATCH, "parallel.microbatches": 1, "parallel.threads": 1}
        if choice.trains:
            common["train.max_steps"] = self._context.size(full=STEPS, short=2)
        else:  # SGD has no state to save
            common |= {"train.max_steps": 1, "train.optimizer": "sgd", "data.path": self._without_test}
        run: Training = self._context.train(self._tables, {**common, **settings}, *flags)
        result = {"first_loss": run.events("step")[0]["loss"], "warns": "of the signal" in run.summary}
        result |= {"test_loss": run.events("eval")[-1]["loss"]} if choice.trains else {}
        shutil.rmtree(run.folder)
        print(choice, result, file=sys.stderr, flush=True)
        return result


def changed(loss: float, plain: float) -> str:
    return f"{loss:.3f} ({loss / plain - 1:+.2%})"


def lost(row: Results, key: str) -> str:
    return f"{row[key]['lost']:.1%}" if key in row else MISSING


def training_cells(row: Results, plain: Results) -> Row:
    return {
        "test loss": changed(row["test_loss"], plain["test_loss"]) if "test_loss" in row else MISSING,
        "warns": MISSING if "warns" not in row else "yes" if row["warns"] else "no",
    }


def render(results: Results) -> str:
    cuts, boundaries, gradients = (results[part] for part in ("cuts", "boundaries", "gradients"))
    by_cut = {
        f"`{layer.removeprefix('gpt2.').removeprefix('transformer.')}`": {
            f"`{codec}`": changed(loss, cuts["plain_loss"]) for codec, loss in losses.items()
        }
        for layer, losses in cuts["before_layer"].items()
    }
    plain = boundaries["codecs"]["`none`"]
    between_stages = {
        name: {
            "first loss": changed(row["first_loss"], plain["first_loss"]),
            "activations lost": lost(row, "activations"),
            "zeroed": f"{row['activations']['zeroed']:.0%}",
            "gradients lost": lost(row, "gradients"),
            **training_cells(row, plain),
        }
        for name, row in boundaries["codecs"].items()
    }
    between_replicas = {
        name: {
            "lost of the blocks": lost(row, "blocks"),
            "lost of the embedding": lost(row, "embedding"),
            **training_cells(row, gradients["codecs"]["`none`"]),
        }
        for name, row in gradients["codecs"].items()
    }
    start = f"The test loss starts at {boundaries['first_test_loss']:.3f}, and is given after {STEPS} steps."
    tables = (
        table(f"Four stages, with `boundary_codec`. {start}", between_stages, "codec", pad=False),
        table(
            f"Two stages. Without a codec, the first loss is {cuts['plain_loss']:.3f}.",
            by_cut,
            "cut before",
            pad=False,
        ),
        table("Two replicas in two processes, with `codec`:", between_replicas, "codec", pad=False),
    )
    return "\n\n".join(tables) + "\n"


def main() -> None:
    parts = ("cuts", "boundaries", "gradients")
    parser = Parser(__doc__)
    parser.add_argument("--parts", nargs="*", choices=parts, default=parts, help="default: all")
    parser.add_json(default=RESULTS)
    parser.add_argument("--smoke", action="store_true", help="use a tiny model with random weights")
    options = parser.parse_args()
    if options.smoke and options.json == RESULTS:
        parser.error("--smoke needs --json, so that it does not replace the published ones")
    results = load_results(options.json)
    if options.parts:
        with scratch_context(default_program(), timeout_s=900, short=options.smoke) as context:
            benchmark = CodecBenchmark(context)
            for part in options.parts:
                results[part] = getattr(benchmark, part)()
                save_results(options.json, results)
    if results.keys() >= set(parts):
        print(render(results), end="")
        if options.json == RESULTS:
            update(PAGE, {"codecs": render(results)})


if __name__ == "__main__":
    run_main(main)
