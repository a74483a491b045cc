"""What happens when a worker ends, and what ends the workers."""

import copy
import gc
import signal
import time

import pytest
import torch
from hosting import (
    HOSTS,
    LanguageModel,
    assert_same_on_hosts,
    cluster_of,
    kill_worker,
    remote_devices,
    tokens,
    train_step,
    with_adapters,
    worker_processes,
)
from torch.nn import functional as F

import millrace
from millrace._parallel.routing.attachment import attachment_of
from millrace._remote import history, moves

pytestmark = pytest.mark.filterwarnings("ignore:millrace. lost the worker", "error:millrace. some weights")


def test_adapters_train_on_without_any_worker():
    def script(wrap):
        model = wrap(with_adapters(LanguageModel()))
        optimizer = torch.optim.AdamW(each for each in model.parameters() if each.requires_grad)
        is_placed = bool(remote_devices(model.parameters()))
        for step in range(5):
            if is_placed and step == 1:
                kill_worker()
            loss = model(tokens())[1].sin().mean()
            if is_placed and step == 3:  # between the forward and the backward pass
                assert len(remote_devices(model.parameters())) == 1
                kill_worker()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            yield loss
        assert not remote_devices(model.parameters())

    with pytest.warns(UserWarning, match=r"lost the worker on localhost \(process \d\)"):
        assert_same_on_hosts(script)


def lose_a_worker(model):
    if attachment_of(model):
        kill_worker()


def merge(model):
    for block in model.blocks:
        block.up.base.weight.data += (block.up.b.weight @ block.up.a.weight).detach()


@pytest.mark.parametrize("keys", [{}, {"replicas": 3, "schedule": "pipedream-2bw"}], ids=str)
def test_pending_gradients_are_computed_again_with_the_weights_of_their_calls(keys):
    def script(wrap):
        model = wrap(with_adapters(LanguageModel(blocks=3)))
        adapters = [each for each in model.parameters() if each.requires_grad]
        optimizer, late = torch.optim.SGD(adapters, 0.1), {}
        delays_by_hand = "schedule" in keys and not attachment_of(model)
        for step in range(8):
            for call in range(2):
                model(tokens())[0].backward()
                if call == step % 2:
                    merge(model)
            if step == 2 and attachment_of(model):
                cluster_of(model).regroup(millrace.Error("a short outage", code="peer-lost"))
            if step in (5, 6):  # the second loss leaves no worker
                lose_a_worker(model)
            for each in adapters if delays_by_hand else ():
                each.grad, late[each] = late.get(each), each.grad
            yield torch.nn.utils.clip_grad_norm_(adapters, 1)
            optimizer.step()
            optimizer.zero_grad()
        assert not attachment_of(model) or len(cluster_of(model).live_devices) == 1

    (explanation,) = assert_same_on_hosts(script, keys)
    assert explanation.native_share == 1


def test_the_script_restores_written_weights_and_the_results_of_operators():
    def script(wrap):
        model = wrap(with_adapters(LanguageModel()))
        train_step(model, torch.optim.SGD(model.parameters(), 0.1))
        kept = list(copy.deepcopy(model.state_dict()).values())
        merge(model)
        model.load_state_dict({name: 2 * each for name, each in model.state_dict().items()})
        model.float().double()
        hidden = model.embedding.weight[tokens()]
        for block in model.blocks:
            shift = torch.rand(8).double()
            inner = F.linear(F.layer_norm(hidden, [8], block.norm.weight), block.up.base.weight)
            inner = inner + hidden @ block.up.a.weight.T @ block.up.b.weight.T
            hidden = F.linear(inner.tanh(), block.down.weight).add_(shift)
            shift.zero_()  # the operator has read the old values
            kept += [hidden.new_zeros(2, *hidden.shape), torch.empty_like(hidden).copy_(torch.ones(8))]
            kept[-2][1] = hidden.detach()
            kept[-1].mul_(3)
        assert len(remote_devices(kept[-12:])) == (2 if attachment_of(model) else 0)
        lose_a_worker(model)
        hidden.square().sum().backward()
        yield from (*kept, model.blocks[0].up.a.weight.grad, model(tokens())[0])

    assert_same_on_hosts(script)


def test_histories_stay_short_and_a_failed_operator_concerns_only_its_result(monkeypatch):
    monkeypatch.setattr(history, "_REVIEWED_BYTES", 1 << 16)
    model = millrace.parallelize(LanguageModel().requires_grad_(False), hosts=HOSTS[:2])
    model(tokens())
    weight = next(each for each in model.parameters() if remote_devices([each]))
    total, before = weight.sum() * 0, history.Contents.kept_bytes
    failed = weight.index_select(0, torch.tensor([99]))
    with pytest.raises(IndexError):
        failed.tolist()
    for _ in range(300):
        total.add_(1)
    assert history.Contents.kept_bytes < before + (1 << 17)
    kill_worker()
    assert total.item() == 300
    with pytest.raises(IndexError):
        failed.tolist()
    cluster_of(model).close()


def test_an_operator_runs_once_although_the_workers_regroup_and_ctrl_c_arrives(monkeypatch):
    model = millrace.parallelize(LanguageModel(), hosts=HOSTS)
    cluster, counts = cluster_of(model), torch.zeros(4, 3)
    moves.move(cluster, [moves.Move(counts, cluster.devices[1])])
    assert counts.add_(1).sum() == 12
    kill_worker(1)
    rejoin, additions = cluster.links[0].rejoin, 1
    monkeypatch.setattr(
        cluster.links[0], "rejoin", lambda to: (signal.raise_signal(signal.SIGINT), rejoin(to))
    )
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
    weight = next(each for each in model.parameters() if remote_devices([each]))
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
        weight = next(each for each in model.parameters() if remote_devices([each])) + 1
        del model
        gc.collect()
        assert len(worker_processes()) == 1 and weight.isfinite().all()
        del weight
        assert not worker_processes()
    assert "data" not in vars(torch.Tensor)
