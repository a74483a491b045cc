"""`millrace bench rules` goes on when a rule diverges."""

import json

from runs import finish, start


def test_a_rule_that_diverges_is_reported_beside_the_others():
    command = ["bench", "rules", "run.toml", "--repeats=2", "--rule=bsp:lr=1e30", "--rule=bsp"]
    output = finish(
        start(*command, "--set=parallel.workers=2", "--set=parallel.plan=data-parallel", "--json")
    )
    diverged, finished = json.JSONDecoder().raw_decode(output, output.index("{"))[0]["rules"]
    assert diverged == {"rule": "bsp:lr=1e30", "diverged_seeds": [1, 2]}
    assert finished["diverged_seeds"] == []
    assert len(finished["accuracies"]) == 2
