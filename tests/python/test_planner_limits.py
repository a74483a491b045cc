"""Clusters that are too large to plan or simulate."""

import json

from commanding import millrace, plan_on_levels


def test_a_million_devices_are_rejected_with_the_limit():
    plan = plan_on_levels(1000000)
    planners = [item["name"] for item in json.loads(millrace("list planners --json").stdout)["planners"]]
    assert "auto" in planners
    for planner in planners:
        assert f"planner {planner} has a limit of" in millrace(plan, "--planner", planner, status=2).stderr
    for command in ("schedule", "simulate"):
        flags = ["--name=gpipe", "--ranks=1000000", "--microbatches=1", "--slots=1:2"]
        assert "limit is 65,536" in millrace(command, *flags, status=2).stderr
    assert json.loads(millrace(f"{plan} -n 4 --json").stdout)["workers"] == 4


def test_a_large_cluster_is_rejected_only_if_its_search_is_long():
    planned = millrace(plan_on_levels(8, 64, 40), "--planner=pipedream-released", "--json")
    assert json.loads(planned.stdout)["workers"] == 20480
    built = {item["name"] for item in json.loads(millrace("list planners --json").stdout)["planners"]}
    for planner in ("pipedream", "pipedream-released", *sorted(built & {"ftpipehd", "fusion-llm"})):
        assert "search steps" in millrace(plan_on_levels(65536, 2), "--planner", planner, status=2).stderr
