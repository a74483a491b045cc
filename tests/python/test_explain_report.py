"""The report of `millrace.explain`."""

import html
import json
import pickle
import re
import time

import pytest
import torch
from hosting import HOSTS, LanguageModel, cluster, tokens, train_step  # noqa: F401
from torch import nn

import millrace
from millrace._parallel.reporting.timeline import Lane, PhaseTrace, Timeline, join_calls


def lanes_of(explanation, folder):
    """Returns the page, and its timeline's workers."""
    page = explanation.save_report(folder / "report.html").read_text()
    data = re.search('id="data">(.*?)</script>', page, re.DOTALL)[1]
    return page, json.loads(data)["timeline"]["workers"]


def passes(lane):
    return [event[0].split("@")[0] for event in lane["measured"] if re.match(r"\d+[FB]\d", event[0])]


def two_layers():
    return nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 2))


@pytest.mark.parametrize("processes", [1, 2])
def test_the_timeline_has_every_pass_of_the_last_calls(tmp_path, processes):
    model = millrace.parallelize(two_layers(), parallel={"stages": 2, "microbatches": 2}, processes=processes)
    assert "No pass was recorded" in lanes_of(millrace.explain(model), tmp_path)[0]
    for _ in range(12):
        model(torch.randn(4, 8)).sum().backward()
        with torch.no_grad():
            model(torch.randn(4, 8))
    explanation = millrace.explain(model)
    millrace.release(model)
    page, lanes = lanes_of(explanation, tmp_path)
    assert html.escape(str(explanation).splitlines()[1]) in page
    assert [lane["stages"] for lane in lanes] == ["stage 0", "stage 1"]
    for stage, lane in enumerate(lanes):
        assert sorted(passes(lane)) == sorted([f"{stage}{kind}" for kind in ("F0", "F1", "B0", "B1")] * 4)
    assert lanes_of(pickle.loads(pickle.dumps(explanation)), tmp_path)[0] == page


@pytest.mark.usefixtures("cluster")
def test_the_timeline_is_by_host(tmp_path):
    model = millrace.parallelize(LanguageModel(), hosts=HOSTS)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(4):
        train_step(model, optimizer, tokens())
    explanation = millrace.explain(model)
    _, lanes = lanes_of(explanation, tmp_path)
    assert len(lanes) > 1
    assert [lane["host"] for lane in lanes] == re.findall(r"^host +(.*?): ", str(explanation), re.MULTILINE)
    assert [lane["rank"] for lane in lanes] == list(range(len(lanes)))
    assert all(map(passes, lanes))


def test_a_notebook_gets_the_page_in_a_frame_with_names_as_text():
    model = millrace.parallelize(type('<img src="x">', (nn.Linear,), {})(8, 2), parallel={"workers": 1})
    model(torch.randn(4, 8)).sum().backward()
    cell = millrace.explain(model)._repr_html_()
    assert re.findall(r"<(\w+)", cell) == ["pre", "iframe"]
    page = html.unescape(re.search('srcdoc="(.*?)"', cell, re.DOTALL)[1])
    assert "<h1>&lt;img src=" in page
    assert "<img" not in page
    assert "only one call is shown" in page


def test_hosts_are_aligned_and_conversions_and_pauses_left_out(monkeypatch):
    timeline, lanes = Timeline(), {16: Lane(1, [1], "far", has_own_clock=True)}
    for index, start_s in enumerate([0, 5, 6, 7, 100, 101]):
        monkeypatch.setattr(time, "monotonic", lambda now=start_s: now)
        timeline.begin_call(trains=True)
        monkeypatch.undo()
        if index == 0:
            timeline.note_new_plan()
        delay_s = 0.25 * (index == 2)
        rank = {"rank": 16, "stages": [9], "origin_s": start_s + 1000 + delay_s, "compute_s": 0.5}
        rank |= {"communicate_s": 0, "wait_s": 0, "update_s": 0}
        rank["events"] = [{"action": "9F0", "start_s": 0, "end_s": 0.5}]
        timeline.add(PhaseTrace(start_s, start_s + 0.75, [json.dumps({"ranks": [rank]})], lanes, False))
    joined = join_calls(timeline.calls(trains=True))
    trace = json.loads(joined.trace)
    assert (trace["num_steps"], trace["step_s"], joined.passes_s) == (3, 1, 0.75)
    (rank,) = trace["ranks"]
    assert (rank["rank"], rank["host"], rank["stages"], rank["compute_s"]) == (1, "far", [1], 1.5)
    assert [event["start_s"] for event in rank["events"]] == [0, 1.25, 2]


def test_a_trainers_report_is_that_of_its_folder_and_speaks_of_python(tmp_path):
    model, batches = two_layers(), [(torch.randn(4, 8), torch.randn(4, 2))] * 4
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    layout = {"stages": 2, "global_replication_steps": 2}
    with millrace.Trainer(
        model, optimizer, loss=nn.MSELoss(), parallel=layout, run_dir=tmp_path / "run"
    ) as trainer:
        trainer._run.listener.reword = lambda text: text + " (reworded)"
        trainer.fit(batches)
        page, lanes = lanes_of(millrace.explain(trainer), tmp_path)
    assert page == (tmp_path / "run" / "report.html").read_text()
    assert len(lanes) == 2
    assert "replication has no effect in a single process (reworded)" in page
    assert "ynchronise" not in page
