"""A run with more events than a trace holds still has a trace, a report and a replay."""

import json
import re
from pathlib import Path

import pytest

MAX_TRACE_EVENTS = 100_000


@pytest.mark.parametrize(
    ("processes", "epochs", "settings"),
    [
        pytest.param(1, 7, ["parallel.schedule=1f1b", "parallel.microbatches=8"], id="1f1b"),
        # Messages are in flight at the gap, and microbatch numbers repeat in every epoch.
        pytest.param(2, 40, ["parallel.schedule=pipedream"], id="pipedream"),
    ],
)
def test_the_trace_holds_the_first_and_the_last_steps(millrace, has_methods, processes, epochs, settings):
    settings = [*settings, f"train.epochs={epochs}", "train.checkpoint_every_epochs=0"]
    millrace("train", "run.toml", "--run-dir=run", f"--processes={processes}", settings=settings)
    steps = 100 * epochs

    trace = json.loads(Path("run/trace.json").read_text())
    assert (trace["version"], trace["complete"], trace["num_steps"]) == (1, False, steps)
    assert len(trace["ranks"]) == 4
    assert MAX_TRACE_EVENTS / 2 < sum(len(rank["events"]) for rank in trace["ranks"]) <= MAX_TRACE_EVENTS
    extents = set()
    for rank in trace["ranks"]:
        gap = rank["gap"]
        first, last = (
            sum("STEP" in event["action"] for event in events)
            for events in (rank["events"][: gap["events"]], rank["events"][gap["events"] :])
        )
        assert 0 < first < gap["steps"] == steps - last
        extents.add((first, last))
    assert len(extents) == 1, "all ranks hold the same steps"

    assert json.loads(millrace("report", "run", "--json"))["steps"] == steps
    shown = re.search(r'"measured":\{"view":\d+,"first_step":(\d+)', Path("run/report.html").read_text())
    assert steps - last < int(shown[1]) < steps

    if has_methods:
        replay = json.loads(millrace("replay", "run", "--json"))
        assert replay["updates"] == last
        assert f"the last {last:,} of {steps:,} steps" in replay["notes"][-1]
        assert not any("only one end" in note for note in replay["notes"])
        assert 0 < replay["replayed_step_s"] < trace["window_s"]
