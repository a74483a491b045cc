"""Hosts that join while others are away or are being lost."""

import os
import signal
import threading
from pathlib import Path

import pytest
import torch
from hosting import LanguageModel, cluster_of, train_step, with_adapters, worker_processes
from launching import fake_ssh  # noqa: F401
from parallelizing import assert_same_script
from ssh_hosts import wait_until

import millrace
from millrace._parallel.routing.attachment import attachment_of

pytestmark = [
    pytest.mark.usefixtures("fake_ssh"),
    pytest.mark.filterwarnings("ignore:millrace. lost the worker", "error:millrace.*cannot join"),
]


def add_host(model):
    Path("hosts.txt").write_text("localhost\nssh://b\nssh://c\n")
    wait_until(lambda: cluster_of(model).has_newcomers)


@pytest.mark.parametrize("delay_s", [0, 0.003, 0.01, 0.03, 0.1, 0.3, 1])
def test_a_newcomer_stays_if_another_worker_dies_while_it_joins(delay_s, monkeypatch):
    """The delays reach from connecting to measuring."""
    monkeypatch.delenv("MILLRACE_TEST_FIXED_COSTS")
    Path("hosts.txt").write_text("localhost\nssh://b\n")

    def script(wrap):
        model = wrap(with_adapters(LanguageModel()))
        optimizer = torch.optim.AdamW(model.parameters())
        yield train_step(model, optimizer)
        if attachment_of(model):
            cluster, (old,) = cluster_of(model), worker_processes()
            add_host(model)
            Path("b.down").touch()
            regroup, killer = cluster._regroup, threading.Timer(delay_s, os.kill, [old, signal.SIGKILL])

            def regroup_and_kill():
                monkeypatch.setattr(cluster, "_regroup", regroup)
                killer.start()
                return regroup()

            monkeypatch.setattr(cluster, "_regroup", regroup_and_kill)
        yield train_step(model, optimizer)
        if attachment_of(model):
            killer.join()
            wait_until(lambda: cluster.notice_losses() or cluster.links[0].is_lost)
            assert [each.name for each in cluster.live_devices[1:]] == ["ssh://c"]
        yield train_step(model, optimizer)

    assert_same_script(script, None, {"trained_weights": "script"}, hosts="hosts.txt")


def test_replicas_that_too_few_hosts_could_not_give_begin_when_one_joins():
    Path("hosts.txt").write_text("localhost\nssh://b\n")

    def script(wrap):
        model = wrap(with_adapters(LanguageModel()))
        optimizer = torch.optim.AdamW(model.parameters())
        yield train_step(model, optimizer)
        if attachment_of(model):
            assert millrace.explain(model).replicas < 3
            add_host(model)
        yield train_step(model, optimizer)

    with pytest.warns(UserWarning, match=r"parallel\['replicas'\] has no effect"):
        (explanation,) = assert_same_script(script, {"replicas": 3}, hosts="hosts.txt")
    assert explanation.replicas == 3
