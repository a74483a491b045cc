"""Frozen weights reach the workers' caches during the conversion, and no result depends on that."""

import time

import pytest
import torch
from hosting import HOSTS, LanguageModel, cluster_of, kill_worker, socket_bytes, tokens, with_adapters

import millrace
from millrace._parallel.workers.placed import PlacedWorkers
from millrace._parallel.workers.placed_operands import ProgramOperands

pytestmark = pytest.mark.usefixtures("isolated")


@pytest.fixture
def after_prefetch(monkeypatch):
    """Lets the conversion wait for the prefetch, and then calls what the test has put into the list."""
    start, actions = PlacedWorkers.before_conversion, []

    def start_and_wait(self):
        start(self)
        deadline = time.monotonic() + 60
        while self.placement.cluster.job.is_prefetching():
            assert time.monotonic() < deadline
            time.sleep(0.01)
        while actions:
            actions.pop()()

    monkeypatch.setattr(PlacedWorkers, "before_conversion", start_and_wait)
    return actions


def replicated():
    model = with_adapters(LanguageModel(blocks=4, width=128))
    return millrace.parallelize(model, hosts=HOSTS, parallel={"replicas": 3}, verbose=False)


def assert_as_in_python(model, batch, loss):
    millrace.release(model)
    torch.testing.assert_close(loss, model(batch)[0])


def test_the_first_call_finds_the_weights_on_its_replicas(after_prefetch, monkeypatch):
    bind, sent = ProgramOperands.bind, []

    def counted_bind(*args):
        before, binding = socket_bytes(), bind(*args)
        sent.append(socket_bytes() - before)
        return binding

    monkeypatch.setattr(ProgramOperands, "bind", counted_bind)
    model, batch = replicated(), tokens()
    loss = model(batch)[0]
    assert len(cluster_of(model).prefetched) == 2 * 4 + 1
    assert sum(sent) < sum(each.nbytes for each in model.parameters()) / 4
    assert_as_in_python(model, batch, loss)


def test_a_weight_that_has_changed_since_is_sent_again(after_prefetch):
    model, batch = replicated(), tokens()
    after_prefetch.append(lambda: [block.down.weight.mul_(-3) for block in model.blocks])
    loss = model(batch)[0]
    assert not after_prefetch
    assert_as_in_python(model, batch, loss)


def test_damaged_files_are_replaced(after_prefetch, tmp_path):
    def damage():
        files = list((tmp_path / "cache" / "weights").iterdir())
        assert files
        for file in files:
            file.write_bytes(bytes(file.stat().st_size))

    model, batch = replicated(), tokens()
    after_prefetch.append(damage)
    assert_as_in_python(model, batch, model(batch)[0])


def test_a_worker_may_be_lost_meanwhile(monkeypatch):
    start = PlacedWorkers.before_conversion
    monkeypatch.setattr(PlacedWorkers, "before_conversion", lambda self: [start(self), kill_worker()])
    model, batch = with_adapters(LanguageModel(blocks=4, width=128)), tokens()
    millrace.parallelize(model, hosts=HOSTS, verbose=False)
    with pytest.warns(match="lost the worker"):
        loss = model(batch)[0]
    assert_as_in_python(model, batch, loss)
