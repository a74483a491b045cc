"""The settings that `millrace replay --optimize` proposes, applied to a run."""

import json
from pathlib import Path

from runs import TINY, answer, latest, train
from safetensors.numpy import load_file

REPLICAS = ["parallel.workers=2", "parallel.plan=data-parallel", "parallel.rule=gradient-flow"]


def test_they_take_effect_and_change_no_weight(in_empty_folder):
    Path("run.toml").write_text(TINY)
    train("--run-dir", "recorded", *REPLICAS, "rule.threshold_kib=0")
    proposals = answer("replay", "recorded", "--optimize")["proposals"]
    settings = {each["kind"]: each["settings"].split() for each in proposals}
    train("--run-dir", "applied", *REPLICAS, *settings["partition"], *settings["operator fusion"])

    plan = json.loads(Path("applied/plan.json").read_text())
    ranges = json.loads(settings["operator fusion"][0].partition("=")[2])
    assert ranges == [layer for layer in plan["stages"][0]["layers"] if ".." in layer]
    assert f"rule.messages={plan['rule_options']['messages']}" in settings["partition"]
    recorded, applied = (
        {name: array.tobytes() for name, array in load_file(latest(run) / "tensors.safetensors").items()}
        for run in ("recorded", "applied")
    )
    assert applied == recorded
