"""The settings that `millrace replay --optimize` proposes, applied to a run."""

import json
from pathlib import Path

from runs import TINY, answer, latest, train
from safetensors.numpy import load_file

REPLICAS = ["parallel.workers=2", "parallel.plan=data-parallel", "parallel.rule=gradient-flow"]


def saved_bytes(run):
    return {name: array.tobytes() for name, array in load_file(latest(run) / "tensors.safetensors").items()}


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
    assert saved_bytes("applied") == saved_bytes("recorded")


def test_a_slow_update_is_partitioned_and_changes_no_weight(in_empty_folder):
    Path("run.toml").write_text(TINY)
    train("--run-dir", "recorded", *REPLICAS, "rule.threshold_kib=0")
    # In place of the measured times: a byte takes 1 ms on the link, and an update half a second.
    file = Path("recorded/trace.json")
    trace = json.loads(file.read_text())
    for rank in trace["ranks"]:
        del rank["beside"]
        now_s = 0.0
        for event in rank["events"]:
            seconds = 0.5 if "STEP" in event["action"] else 1e-3 * max(event.get("bytes", 0), 1)
            event.update(start_s=now_s, end_s=now_s + seconds, wait_s=0.0)
            now_s += seconds
    file.write_text(json.dumps(trace))

    fusion, partition = answer("replay", "recorded", "--optimize")["proposals"][:2]
    assert int(partition["settings"].rpartition("/")[2]) > 1
    assert partition["step_s"] < fusion["step_s"] - 0.2
    train("--run-dir", "applied", *REPLICAS, *partition["settings"].split())
    applied = json.loads(Path("applied/trace.json").read_text())
    parts = sum(int(each.rpartition("/")[2]) for each in partition["settings"].split(","))
    assert len(applied["ranks"][0]["beside"]) == parts * applied["num_steps"]
    assert saved_bytes("applied") == saved_bytes("recorded")
