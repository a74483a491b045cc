"""Runs `millrace tune`, and reads and edits its cache, which is the folder `cache`."""

import json
from pathlib import Path

from runs import events, finish, start

MLP = ["model.width=48", "model.depth=3", "train.eval_every_epochs=0", "parallel.microbatches=1"]
ONE_RANK = [*MLP, "parallel.workers=1"]


def tune(*settings, flags=(), status=0, generates=False):
    sets = [part for setting in settings for part in ("--set", setting)]
    flags = flags if generates else ["--precompiled", *flags]
    return finish(start("tune", "run.toml", "--trials", 4, *sets, *flags), status)


def records():
    return {path: json.loads(path.read_text()) for path in Path("cache").glob("tuning-*/*/*.json")}


def cache_as_winners(depth_block, **keys):
    """Whatever was measured. The depth block changes the rounding."""
    for path, record in records().items():
        record.update(used=True, **keys)
        record["best"]["schedule"]["depth_block"] = depth_block
        path.write_text(json.dumps(record))


def kernels(run):
    return json.loads(Path(run, "plan.json").read_text())["kernels"]


def losses(run):
    return [event["loss"] for event in events(run, "step")]
