"""Workers measure their speeds while the script converts its model."""

import json
import re

import pytest
import torch
from hosting import HOSTS, LanguageModel, fleet_of, kill_worker, tokens, with_adapters

import millrace
from millrace import _native


@pytest.mark.parametrize("loses_worker", [False, True])
def test_the_first_plan_has_measured_speeds(loses_worker, isolated, measured_costs, recwarn):
    model, batch = with_adapters(LanguageModel(blocks=2)), tokens()
    expected = model(batch)[0]
    millrace.parallelize(model, hosts=HOSTS[: 2 + loses_worker], verbose=False)
    fleet = fleet_of(model)
    guessed = fleet.home.flops_per_s
    assert fleet.guesses_speeds
    if loses_worker:
        fleet.notice_losses = lambda: None  # so that measuring is the first to find the loss
        kill_worker()
    torch.testing.assert_close(model(batch)[0], expected)
    assert not fleet.guesses_speeds and len(fleet.live_sites) == 2
    assert guessed not in [site.flops_per_s for site in fleet.live_sites]
    assert any("lost the worker" in str(each.message) for each in recwarn) == loses_worker
    millrace.release(model)


def test_a_later_model_of_the_same_kind_takes_the_stored_profile(isolated, measured_costs, monkeypatch):
    profiles, original = [], _native.profile_call
    monkeypatch.setattr(_native, "profile_call", lambda *args: profiles.append(0) or original(*args))
    models = [LanguageModel(blocks=2) for _ in range(2)]
    for model in models:
        millrace.parallelize(model, hosts=HOSTS[:2], verbose=False)(tokens())[0].backward()
    assert len(profiles) == 1
    for model in models:
        millrace.release(model)


def test_explain_counts_the_traffic_of_measured_steps(isolated, measured_costs, tmp_path):
    model = LanguageModel(blocks=2)
    millrace.parallelize(model, hosts=HOSTS[:2], parallel={"stages": 2}, verbose=False)
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)
    with pytest.raises(millrace.Error, match="no transfers have been measured"):
        millrace.explain(model).save_transfers(tmp_path / "transfers.json")
    for _ in range(8):
        model(tokens())[0].backward()
        optimizer.step()
        optimizer.zero_grad()
    explanation = millrace.explain(model)
    transfers = json.loads(explanation.save_transfers(tmp_path / "transfers.json").read_text())["transfers"]
    assert {"activations", "activation gradients"} <= {each["content"] for each in transfers}
    assert all(each["start_s"] <= each["end_s"] for each in transfers)
    assert re.search(r"^traffic .* of activations", str(explanation), re.MULTILINE)
    millrace.release(model)
