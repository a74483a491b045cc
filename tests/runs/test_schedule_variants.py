"""Schedules and policies over processes and through a checkpoint, and BitPipe's eager synchronization."""

import json
from pathlib import Path

import pytest
from runs import FULL, train, weights

PIPELINE = ["parallel.workers=2", "parallel.plan=equal-layers"]
VARIANTS = [
    "schedule=dualpipe-v microbatches=4",
    "schedule=pipedream-2bw policy=stash microbatches=2",
    "schedule=zb-interleaved microbatches=4",
    "schedule=pipedream policy=vertical_aggregate aggregate_every=3 stages=2",
]


@pytest.mark.parametrize("settings", VARIANTS if FULL else VARIANTS[:2])
def test_processes_resume_what_threads_began(settings):
    words = [*PIPELINE, *(f"parallel.{setting}" for setting in settings.split())]
    train(*words, "train.epochs=2", "--run-dir", "whole")
    train(*words, "train.epochs=1", "--run-dir", "resumed")
    train(*words, "train.epochs=2", "--processes", "2", "--resume", "resumed")
    assert weights("resumed") == weights("whole")


def test_eager_synchronization_keeps_the_bits_of_bitpipe():
    words = [*PIPELINE, "parallel.schedule=bitpipe", "parallel.microbatches=2", "train.epochs=1"]
    train(*words, "parallel.bucket_bytes=0", "--run-dir", "late")
    train(*words, "parallel.bucket_bytes=1000000", "--processes", "2", "--run-dir", "eager")
    assert weights("eager") == weights("late")
    assert json.loads(Path("eager/plan.json").read_text())["bucket_bytes"] == 1000000
