"""`millrace bench rules` goes on when a rule diverges, and starts from the given weights."""

import json

from runs import answer, events, finish, latest, start, train


def test_a_rule_that_diverges_is_reported_beside_the_others():
    command = ["bench", "rules", "run.toml", "--repeats=2", "--rule=bsp:lr=1e30", "--rule=bsp"]
    output = finish(
        start(*command, "--set=parallel.workers=2", "--set=parallel.plan=data-parallel", "--json")
    )
    diverged, finished = json.JSONDecoder().raw_decode(output, output.index("{"))[0]["rules"]
    assert diverged == {"rule": "bsp:lr=1e30", "diverged_seeds": [1, 2]}
    assert finished["diverged_seeds"] == []
    assert len(finished["accuracies"]) == 2


def test_runs_start_from_init_weights():
    settings = ["parallel.workers=1", "model.depth=1", "data.test_samples=256"]
    train(*settings, "train.max_steps=4", "train.lr=0.5", "--run-dir", "first")
    weights = latest("first") / "tensors.safetensors"
    rules = ["--rule=bsp:lr=1e-20", f"--rule=bsp:lr=1e-20,train.init_weights={weights}"]
    flags = [f"--set={setting}" for setting in settings]
    cold, warm = answer("bench", "rules", "run.toml", "--repeats=1", *rules, *flags)["rules"]
    assert cold["accuracies"][0] < warm["accuracies"][0] == events("first", "done")[0]["accuracy"]
