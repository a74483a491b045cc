"""examples/eigenpro.toml on small data: verify, two processes, resuming, the report and predictions."""

import json
import random
import re
import shutil
from pathlib import Path

import pytest
from runs import events, finish, start, train, weights

EXAMPLE = Path(__file__).parents[3] / "examples" / "eigenpro.toml"
TABLE = ["data.name=csv", "data.path=table.csv", "model.subsample=30", "train.batch=20"]


@pytest.fixture(autouse=True)
def example(in_empty_folder):
    shutil.copy(EXAMPLE, "run.toml")


def write_table(seed):
    """Two clusters whose distance is over ten times their width."""
    draw = random.Random(seed).random
    rows = [f"{i % 2 * 20 + draw()},{i % 2 * 20 + draw()},{'ab'[i % 2]}\n" for i in range(100)]
    Path("table.csv").write_text("x,y,label\n" + "".join(rows))


def test_divided_centres_equal_the_reference():
    images = ["data.name=synthetic", "data.samples=101", "data.height=3", "data.width=3"]
    settings = [f"--set={each}" for each in (*images, "model.kernel=laplacian", "model.subsample=40")]
    assert "equal: 3 steps" in finish(start("verify", "run.toml", "--steps", 3, "--processes", 2, *settings))


def test_a_run_resumes_with_the_preconditioner_of_its_first_memory():
    def choices(output):
        return re.search("eigenpro trains with .*", output).group()

    images = [
        "data.name=synthetic",
        "data.samples=120",
        "data.height=3",
        "data.width=3",
        "model.subsample=60",
        "--verbose",
    ]
    small = [*images, "parallel.memory_bytes=527500"]
    first = choices(train(*small, "--run-dir", "whole"))
    assert first.endswith("memory allows 9")
    train(*small, "train.max_steps=6", "--run-dir", "parts")
    assert choices(train(*images, "--resume", "auto", "--run-dir", "parts")) == first
    assert weights("parts") == weights("whole")


def test_a_table_trains_resumes_and_predicts():
    write_table(seed=1)
    output = train(*TABLE, "--processes", "2", "--run-dir", "whole")
    assert "eigenpro trains with batch 20 and lr" in output
    train(*TABLE, "train.max_steps=6", "--run-dir", "parts")
    train(*TABLE, "--resume", "auto", "--run-dir", "parts")
    assert weights("parts") == weights("whole")
    assert events("whole", "done")[-1]["accuracy"] == 1
    assert Path("whole/report.html").stat().st_size > 0
    # Every forward all-reduces batch x classes elements; those of evaluations are not added to it.
    for rank in json.loads(Path("whole/trace.json").read_text())["ranks"]:
        assert len({each.get("bytes") for each in rank["events"] if each["action"].startswith("0F")}) == 1

    Path("new.csv").write_text("x,y\n20.5,20.5\n0.5,0.5\n")
    output = finish(start("predict", "whole", "new.csv", "--json"))
    answers = json.JSONDecoder().raw_decode(output[output.index("{") :])[0]["predictions"]
    assert [each["name"] for each in answers] == ["b", "a"]
    write_table(seed=2)
    assert finish(start("predict", "whole", "new.csv", "--json")) == output
    assert "training samples, which have changed" in finish(start("eval", "whole"), status=2)
