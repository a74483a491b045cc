"""A minimal run.toml for a table gets notes whose settings make the model learn."""

import random
import re
import statistics
from pathlib import Path

from runs import events, train


def test_the_advised_settings_learn_a_regression():
    draw = random.Random(1).random
    rows = [(a, b, 30 * a - 20 * b * b) for a, b in ((draw(), draw()) for _ in range(500))]
    Path("t.csv").write_text("a,b,price\n" + "".join(f"{a},{b},{y}\n" for a, b, y in rows))
    Path("run.toml").write_text('model.name = "mlp"\ndata = {name = "csv", path = "t.csv"}\n')
    advice = dict(re.findall(r"; set ((?:model|train)\.\w+) = (\d+)", train()))
    assert advice.keys() == {"model.depth", "train.epochs"}
    output = train("--run-dir", "run", *map("=".join, advice.items()))
    assert not any(key in output for key in advice)
    assert events("run", "eval")[-1]["rmse"] < 0.1 * statistics.stdev(row[2] for row in rows)
