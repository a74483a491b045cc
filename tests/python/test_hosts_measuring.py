"""Workers measure their speeds while the script converts its model."""

import json
import re
import time

import pytest
import torch
from hosting import HOSTS, LanguageModel, cluster_of, kill_worker, tokens, with_adapters

import millrace
from millrace import _native
from millrace._parallel.workers import placed_profiles


@pytest.mark.parametrize("loses_worker", [False, True])
def test_the_first_plan_has_measured_speeds(loses_worker, isolated, measured_costs, recwarn):
    model, batch = with_adapters(LanguageModel(blocks=2)), tokens()
    expected = model(batch)[0]
    millrace.parallelize(model, hosts=HOSTS[: 2 + loses_worker], verbose=False)
    cluster = cluster_of(model)
    guessed = cluster.script_device.flops_per_s
    assert cluster.guesses_speeds
    if loses_worker:
        cluster.notice_losses = lambda: None  # so that measuring is the first to find the loss
        kill_worker()
    torch.testing.assert_close(model(batch)[0], expected)
    assert not cluster.guesses_speeds and len(cluster.live_devices) == 2
    assert guessed not in [device.flops_per_s for device in cluster.live_devices]
    assert any("lost the worker" in str(each.message) for each in recwarn) == loses_worker
    millrace.release(model)


@pytest.fixture
def profiles(isolated, measured_costs, monkeypatch):
    """Lists who has made each profile, with its layers. Workers count as fast enough."""
    made, here, there = [], _native.profile_call, placed_profiles._finished_profile

    def in_script(*args):
        made.append(("script", json.loads(text := here(*args))["layers"]))
        return text

    def in_worker(*args):
        made.append(("worker", (profile := there(*args)) and profile["layers"]))
        return profile

    monkeypatch.setattr(_native, "profile_call", in_script)
    monkeypatch.setattr(placed_profiles, "_finished_profile", in_worker)
    monkeypatch.setattr(placed_profiles, "_profiling_worker", lambda cluster, *_: cluster.devices[1])
    return made


def train_once(model, batch):
    millrace.parallelize(model, hosts=HOSTS[:2], verbose=False)(batch)[0].backward()
    return model


def test_a_later_model_of_the_same_kind_takes_the_stored_profile(profiles):
    models = [train_once(LanguageModel(blocks=2), tokens()) for _ in range(2)]
    assert [who for who, _ in profiles] == ["worker"]
    for model in models:
        millrace.release(model)


def test_a_worker_profiles_without_the_weights_as_the_script_does_with_them(profiles, monkeypatch):
    monkeypatch.setattr(placed_profiles.cache, "store", lambda *_: None)
    models = [train_once(LanguageModel(blocks=4, width=128), tokens(2))]
    monkeypatch.setattr(placed_profiles, "_profiling_worker", lambda *_: None)
    models.append(train_once(LanguageModel(blocks=4, width=128), tokens(2)))
    (_, remote), (_, local) = profiles
    for one, other in zip(remote, local, strict=True):
        assert one["forward_s"] > 0
        assert {key: one[key] for key in one if key.endswith("_bytes")} == {
            key: other[key] for key in other if key.endswith("_bytes")
        }
    for model in models:
        millrace.release(model)


def test_a_profile_sends_no_quantized_weight(profiles, monkeypatch):
    sent, send = [], placed_profiles.operands_at
    monkeypatch.setattr(
        placed_profiles, "operands_at", lambda *args, **kwargs: sent.extend(args[2]) or send(*args, **kwargs)
    )
    model = with_adapters(LanguageModel(blocks=2, width=256)).float()
    millrace.parallelize(model, hosts=HOSTS[:2], quantize="nf4", verbose=False)(tokens())[0].backward()
    assert [(who, bool(layers)) for who, layers in profiles] == [("worker", True)]
    assert max(each.nbytes for each in sent) < 16 << 10
    millrace.release(model)


def test_the_script_profiles_what_fails_with_made_up_weights(profiles):
    class Lookup(LanguageModel):
        def __init__(self):
            super().__init__(blocks=2)
            self.register_buffer("rows", torch.arange(4096.0, dtype=torch.float64) + 1000)

        def forward(self, tokens):
            return super().forward(self.rows[tokens].long() - 1000)

    model = train_once(Lookup(), tokens())
    assert [(who, bool(layers)) for who, layers in profiles] == [("worker", False), ("script", True)]
    millrace.release(model)


def test_explain_counts_the_traffic_of_measured_steps(isolated, measured_costs, tmp_path):
    model = LanguageModel(blocks=2)
    millrace.parallelize(model, hosts=HOSTS[:2], parallel={"stages": 2}, verbose=False)
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)
    with pytest.raises(millrace.Error, match="no transfers have been measured"):
        millrace.explain(model).save_transfers(tmp_path / "transfers.json")
    for step in range(8):
        time.sleep(0.5 * (step == 3))  # between the measured steps and their correction
        model(tokens())[0].backward()
        optimizer.step()
        optimizer.zero_grad()
    explanation = millrace.explain(model)
    transfers = json.loads(explanation.save_transfers(tmp_path / "transfers.json").read_text())["transfers"]
    assert {"activations", "activation gradients"} <= {each["content"] for each in transfers}
    assert all(each["start_s"] <= each["end_s"] for each in transfers)
    assert re.search(r"^traffic .* of activations", str(explanation), re.MULTILINE)
    millrace.release(model)
