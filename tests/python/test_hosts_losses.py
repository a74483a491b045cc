"""What happens when a worker ends, and what ends the workers."""

import gc
import signal
import time

import pytest
import torch
from hosting import (
    HOSTS,
    LanguageModel,
    assert_same_on_hosts,
    fleet_of,
    kill_worker,
    remote_sites,
    tokens,
    train_step,
    with_adapters,
    worker_processes,
)

import millrace
from millrace._remote import moves

pytestmark = pytest.mark.filterwarnings("ignore:millrace. lost the worker", "error:millrace. some weights")


def test_adapters_train_on_without_any_worker():
    def script(wrap):
        model = wrap(with_adapters(LanguageModel()))
        optimizer = torch.optim.AdamW(each for each in model.parameters() if each.requires_grad)
        is_placed = bool(remote_sites(model.parameters()))
        for step in range(5):
            if is_placed and step == 1:
                kill_worker()
            loss = model(tokens())[1].sin().mean()
            if is_placed and step == 3:  # between the forward and the backward pass
                assert len(remote_sites(model.parameters())) == 1
                kill_worker()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            yield loss
        assert not remote_sites(model.parameters())

    with pytest.warns(UserWarning, match=r"lost the worker on localhost \(process \d\)"):
        assert_same_on_hosts(script)


def test_an_operator_runs_once_although_the_workers_regroup_and_ctrl_c_arrives(monkeypatch):
    model = millrace.parallelize(LanguageModel(), hosts=HOSTS)
    fleet, counts = fleet_of(model), torch.zeros(4, 3)
    moves.move(fleet, [moves.Move(counts, fleet.sites[1])])
    assert counts.add_(1).sum() == 12
    kill_worker(1)
    rejoin, additions = fleet.links[0].rejoin, 1
    monkeypatch.setattr(fleet.links[0], "rejoin", lambda to: (signal.raise_signal(signal.SIGINT), rejoin(to)))
    with pytest.raises(KeyboardInterrupt):
        for _ in range(300):  # the other worker answers until it notices the loss, which it does when idle
            additions += 1
            counts.add_(1).tolist()
            time.sleep(0.1)
    assert counts.add_(1).sum() == 12 * (additions + 1) and model(tokens())[0].isfinite()
    millrace.release(model)


def test_a_lost_trained_weight_raises_and_never_gives_old_values():
    model = millrace.parallelize(LanguageModel(), hosts=HOSTS[:2])
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    train_step(model, optimizer)
    weight = next(each for each in model.parameters() if remote_sites([each]))
    kill_worker()
    for action in (
        lambda: model(tokens()),
        weight.tolist,
        lambda: millrace.release(model),
    ):
        with pytest.raises(millrace.Error, match="the only copy of a tensor was on localhost") as raised:
            action()
        assert raised.value.code == "peer-lost"


def test_workers_end_with_the_last_handle_and_cache_frozen_weights(capsys):
    for is_cached in (False, True):
        torch.manual_seed(64)  # no other test has cached these weights
        model = millrace.parallelize(LanguageModel(width=64).requires_grad_(False), hosts=HOSTS[:2])
        model(tokens())
        assert ("from its cache" in capsys.readouterr().out) == is_cached
        weight = next(each for each in model.parameters() if remote_sites([each])) + 1
        del model
        gc.collect()
        assert len(worker_processes()) == 1 and weight.isfinite().all()
        del weight
        assert not worker_processes()
    assert "data" not in vars(torch.Tensor)
