"""`millrace compare --until`, with `millrace train` as the reference."""

import json
from pathlib import Path
from xml.etree import ElementTree

import pytest
from runs import TWO_STAGES, contents, events, finish, start, train


def compare(*words, status=0):
    return finish(start("compare", "run.toml", "--set=train.epochs=3", *words), status)


def candidates():
    return {
        each["name"]: each for each in json.loads(Path("comparison/curves.json").read_text())["candidates"]
    }


def column(run, key):
    return [point[key] for point in run["points"]]


def test_two_processes_give_the_curve_of_train_and_survive_divergence():
    train("parallel.workers=1", "train.epochs=3", "train.seed=2", "--run-dir", "reference")
    losses = [event["loss"] for event in events("reference", "eval")]
    Path("cluster.toml").write_text("[[level]]\nsize = 2\nbandwidth_bytes_per_s = 1e9\n")
    replicas = "parallel.workers=2,parallel.plan=data-parallel"
    compare(
        *("--until=loss=0", "--seeds=2", "--processes=2", "--set=parallel.cluster=cluster.toml"),
        f"--candidate=wild:{replicas},train.lr=1e30",
        f"--candidate=stages:parallel.replicas=[1,1],{','.join(TWO_STAGES)}",
        f"--candidate=replicas:{replicas}",
    )
    found = candidates()
    assert [run["diverged"] for run in found.pop("wild")["runs"]] == [True, True]
    assert list(found) == ["stages", "replicas"]
    for candidate in found.values():
        run = candidate["runs"][1]
        assert (run["seed"], run["reached_s"], column(run, "step")) == (2, None, [0, 4, 8, 12])
        assert column(run, "loss")[1:] == pytest.approx(losses, rel=1e-4)  # the order of float32 sums
    assert len(ElementTree.parse("comparison/curves.svg").findall(".//{*}polyline")) == 6


def test_tunes_stops_at_the_target_and_resumes():
    easy = ["parallel.workers=1", "model.depth=2", "model.width=32", "data.classes=2", "data.noise=0.1"]
    words = ["--until=loss=0.05", "--seeds=2", "--lr=1e30,0.1,1e-9", "--eval-every=20"]
    words += [f"--set={setting}" for setting in (*easy, "train.epochs=50")]
    compare(*words)
    first = candidates()["run"]
    wild, best, idle = first["tuning"]
    assert [run["lr"] for run in first["runs"]] == [0.1, 0.1] and wild["diverged"]
    assert column(best, "loss")[-1] <= 0.05 < min(column(best, "loss")[:-1])
    assert best["reached_s"] == column(best, "train_s")[-1]
    assert column(idle, "step") == column(best, "step") == list(range(0, 3 * len(best["points"]), 3))

    before = contents("comparison")
    assert "add --resume" in compare(*words, status=2)
    compare(*words, "--resume", "--baseline=comparison/curves.json", status=2)
    assert contents("comparison") == before

    other = {"seed": 1, "lr": 1, "points": [{"step": 5, "train_s": 7, "loss": 0.01}]}
    Path("other.json").write_text(json.dumps({"candidates": [{"name": "other", "runs": [other]}]}))
    compare(*words, "--resume", "--baseline=other.json")
    assert candidates()["run"] == first | {"speedup": 7 / first["median_s"]}


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--seeds=2", "requires --until"),
        ("--until=accuracy=85", "accuracy=85%"),
        ("--until=loss=1 --candidate=gpipe", "expected NAME:KEY=VALUE"),
        ("--until=loss=1 --candidate=a: --candidate=a:", "two candidates"),
        ("--until=loss=1 --candidate=a: --candidate=b:train.bacth=4", "did you mean `batch`"),
    ],
)
def test_bad_arguments_write_nothing(words, message):
    assert message in compare(*words.split(), status=2)
    assert not Path("comparison").exists()
