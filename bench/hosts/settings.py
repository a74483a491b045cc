"""The settings of every_host.py and whole_runs.py. The first side of each is compared with the others."""

import itertools
import random
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from .shapes import LLAMA_14M, SMOLLM2_135M, THIN, Shape

USUAL_RATE = "1gbit"
_SLOW = 0.22  # of a core, so that eight hosts run side by side on two
_ONE_THREAD = {"workers": 1, "threads": 1}  # what Millrace chooses under such a quota, which is set later


@dataclass(frozen=True)
class Side:
    """``kind`` is "millrace", "eager", "ddp", "ddp-float32" or "pipeline". ``cores`` are the quotas."""

    kind: str
    cores: tuple[float, ...]
    parallel: Mapping[str, object] = field(default_factory=dict)


@dataclass(frozen=True)
class Setting:
    """The model is a ``task`` of scripts/tasks.py, or else a Llama. A ``shape`` of None stands for VGG-16.

    A step has ``calls`` calls, and a turn ``steps`` timed steps. Without a ``rate``, the link is that of
    PipeDream's VGG-16, on which DDP in float32 is 1.4 times as fast as one host. In a whole run, what
    ``slows`` is the last "host" or its "link", fourfold and after half of the steps.
    """

    title: str
    sides: Mapping[str, Side]
    shape: Shape | None = LLAMA_14M
    lora: bool = False
    calls: int = 1
    rate: str | None = USUAL_RATE
    steps: int = 2
    task: str | None = None
    slows: str = ""


def _sides(hosts: int, cores: float, *others: str, **parallel: object) -> dict[str, Side]:
    return _unequal_sides((cores,) * hosts, *others, **parallel)


def _unequal_sides(every: tuple[float, ...], *others: str, **parallel: object) -> dict[str, Side]:
    """A single host is the fastest one. The layouts by hand have Millrace's keys too."""
    hosts, cores = len(every), max(every)
    known = {
        "one host": Side("millrace", (cores,), _ONE_THREAD),
        "PyTorch on one host": Side("eager", (cores,)),
        "DDP": Side("ddp", every),
        "float32 DDP": Side("ddp-float32", every),
        "pipelining": Side("pipeline", every),
        "unencrypted": Side("millrace", every, parallel | {"encrypt": False}),
        "the exact plan": Side("millrace", every),
        "replicas by hand": Side("millrace", every, parallel | {"replicas": hosts}),
        "stages by hand": Side("millrace", every, parallel | {"stages": hosts}),
    }
    return {"Millrace": Side("millrace", every, parallel)} | {name: known[name] for name in others}


_LARGE_BATCH = replace(LLAMA_14M, samples=32, length=128)
_SINGLE_SAMPLES = replace(LLAMA_14M, samples=8, length=128)
_DELAY = {"schedule": "pipedream-2bw"}
_BY_HAND = "one host", "replicas by hand", "stages by hand"

SETTINGS = {
    "lora-2": Setting("LoRA", _sides(2, 1, "one host", "DDP"), lora=True),
    "lora-8": Setting("LoRA", _sides(8, _SLOW, "DDP"), lora=True),
    "full-2": Setting("full", _sides(2, 1, "one host")),
    "small-microbatches": Setting(
        "full, `microbatches=16`", _sides(2, 1, "one host", workers=2, microbatches=16)
    ),
    "full-4": Setting("full", _sides(4, _SLOW, "DDP", "pipelining"), steps=1),
    "full-8": Setting("full", _sides(8, _SLOW, "DDP", "pipelining"), steps=1),
    "encrypted-lora": Setting("LoRA, `replicas=2`", _sides(2, 1, "unencrypted", replicas=2), lora=True),
    "encrypted-full": Setting("full, `stages=2`", _sides(2, 1, "unencrypted", stages=2)),
    "encrypted-replicas": Setting("full, `replicas=2`", _sides(2, 1, "unencrypted", replicas=2)),
    "accumulated": Setting(
        "LoRA with checkpointing, 8 calls of one sample",
        _sides(3, 0.44, "one host"),
        _SINGLE_SAMPLES,
        lora=True,
        calls=8,
        steps=1,
    ),
    "slow-script": Setting(
        "full, the script on a slow host",
        {
            "Millrace": Side("millrace", (0.11, 0.66, 0.66)),
            "a fast host": Side("millrace", (0.66,), _ONE_THREAD),
        },
    ),
    "thin": Setting(
        "full, 30 layers of width 16, `workers=2`",
        _sides(2, 1, "PyTorch on one host", workers=2),
        THIN,
        steps=10,
    ),
    "thin-equal": Setting(
        "the same with equal stages",
        _sides(2, 1, "PyTorch on one host", stages=2, plan="equal-layers"),
        THIN,
        steps=10,
    ),
    "large-lora-4": Setting(
        "LoRA, 32 x 128 tokens", _sides(4, 0.44, "one host"), _LARGE_BATCH, lora=True, steps=1
    ),
    "large-lora-8": Setting(
        "LoRA, 32 x 128 tokens", _sides(8, _SLOW, "one host"), _LARGE_BATCH, lora=True, steps=1
    ),
    "large-full-4": Setting("full, 32 x 128 tokens", _sides(4, 0.44, "one host"), _LARGE_BATCH, steps=1),
    "large-full-8": Setting("full, 32 x 128 tokens", _sides(8, _SLOW, "one host"), _LARGE_BATCH, steps=1),
    "smollm2": Setting(
        "full, SmolLM2-135M's shape", _sides(2, 1, "one host", "pipelining"), SMOLLM2_135M, steps=1
    ),
    "vgg-16": Setting("VGG-16, `stages=2`", _sides(2, 1, "pipelining", stages=2), None, steps=1),
    "pipedream": Setting(
        "VGG-16 with an eighth of the channels",
        _sides(8, _SLOW, "float32 DDP", "DDP", "PyTorch on one host"),
        rate=None,
        task="vgg",
    ),
    "pipedream-replicas": Setting(
        "the same, `replicas=8`",
        _sides(8, _SLOW, "float32 DDP", "PyTorch on one host", replicas=8),
        rate=None,
        task="vgg",
    ),
    "resnet": Setting("ResNet-18", _sides(4, 0.44, "DDP", *_BY_HAND), rate="300mbit", steps=1, task="resnet"),
    "vit": Setting("ViT-tiny", _sides(4, 0.44, "DDP", *_BY_HAND), rate="100mbit", steps=1, task="vit"),
    "t5": Setting("a small T5", _unequal_sides((0.44, 0.66, 0.44, 0.22), *_BY_HAND), steps=1, task="t5"),
    "delay": Setting("full, one step of delay", _sides(8, _SLOW, "the exact plan", **_DELAY)),
    "delay-slow": Setting(
        "LoRA, one step of delay", _sides(8, _SLOW, "the exact plan", **_DELAY), lora=True, rate="10mbit"
    ),
    "slow-link": Setting("full", _sides(2, 1, "one host", "stages by hand"), rate="10mbit", steps=1),
    "medium-link": Setting("LoRA", _sides(4, 0.44, *_BY_HAND), lora=True, rate="100mbit", steps=1),
    "fast-link": Setting("full", _sides(4, 0.44, *_BY_HAND), rate="10gbit", steps=1),
    "slow-link-lora": Setting("LoRA", _sides(2, 1, *_BY_HAND), lora=True, rate="10mbit", steps=1),
    "unequal": Setting("full", _unequal_sides((0.88, 0.44, 0.22), *_BY_HAND), steps=1),
    "too-large": Setting(
        "full, fits no host", _sides(3, 0.6, "stages by hand", memory_bytes=2e8), rate="100mbit", steps=1
    ),
}


def drawn_settings(seed: int) -> dict[str, Setting]:
    """Returns two settings for each kind of model, with unequal hosts that share about 1.8 cores."""
    generator, settings = random.Random(seed), {}
    kinds = {
        "llama": Setting("full", {}),
        "lora": Setting("LoRA", {}, lora=True),
        "vgg": Setting("narrow VGG-16", {}, task="vgg"),
        **{task: SETTINGS[task] for task in ("resnet", "vit", "t5")},
    }
    for turn, (name, kind) in itertools.product((1, 2), kinds.items()):
        shares = [generator.choice((1, 1.5, 2, 3)) for _ in range(generator.randint(2, 8))]
        cores = tuple(round(min(1.0, max(0.1, 1.8 * share / sum(shares))), 2) for share in shares)
        rate = generator.choice(("100mbit", "300mbit", USUAL_RATE, "10gbit"))
        settings[f"{name}-{turn}"] = replace(kind, sides=_unequal_sides(cores, *_BY_HAND), rate=rate, steps=1)
    return settings


WHOLE_RUNS = {
    "full-4": Setting("full", _sides(4, 0.44, "DDP", "pipelining"), steps=100),
    "full-8": Setting("full", _sides(8, _SLOW, "DDP", "pipelining"), steps=100),
    "lora-4": Setting("LoRA", _sides(4, 0.44, "DDP"), lora=True, steps=100),
    "thirty": Setting("full, 30 steps", _sides(4, 0.44, "one host"), steps=30),
    "steady": Setting("ViT-tiny, 30 steps", _sides(4, 0.44), steps=30, task="vit"),
    "slow-host": Setting("LoRA, 40 steps; a host slows", _sides(4, 0.44), lora=True, steps=40, slows="host"),
    "slow-link": Setting(
        "full, 40 steps; a link slows", _sides(4, 0.44), rate="20mbit", steps=40, slows="link"
    ),
}
