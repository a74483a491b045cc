"""Plans assume AdamW until the script's first optimizer step shows what it uses."""

import re

import pytest
import torch
from hosting import HOSTS, cluster_of
from torch import nn
from torch.optim.optimizer import _global_optimizer_post_hooks

import millrace
from millrace._script.memory import OptimizerNeeds, OptimizerWatch, process_memory

WEIGHT_BYTES = 256 * 256 * 4


def other_needs(*args, **kwargs):
    return OptimizerNeeds(*args, **kwargs, is_fused_on_workers=False)


def four_layers():
    return nn.Sequential(*(nn.Linear(256, 256, bias=False) for _ in range(4)))


@pytest.mark.parametrize(
    ("kind", "options", "calls", "needs", "temporaries"),
    [
        (torch.optim.AdamW, {}, 1, OptimizerNeeds(), (2, 0)),
        (torch.optim.AdamW, {"fused": True}, 2, other_needs(fused=True, calls=2), (0, 1)),
        (torch.optim.AdamW, {"amsgrad": True, "foreach": True}, 1, other_needs(3, True), (0, 1)),
        (torch.optim.SGD, {}, 1, other_needs(0), (0, 0)),
        (torch.optim.Adafactor, {}, 1, other_needs(0), (0, 0)),
    ],
)
def test_the_first_step_shows_the_optimizer(kind, options, calls, needs, temporaries):
    model, other, hooks = four_layers(), four_layers(), len(_global_optimizer_post_hooks)
    watch = OptimizerWatch(model)
    for _ in range(calls):
        assert not watch.count_call()
        watch.start()
        model(torch.ones(256)).sum().backward()
    other(torch.ones(256)).sum().backward()
    torch.optim.RMSprop(other.parameters(), centered=True, momentum=0.9).step()
    kind(model.parameters(), **options).step()
    assert watch.count_call() == (needs != OptimizerNeeds())
    assert (watch.needs, watch.needs.temporaries(on_gpu=False)) == (needs, temporaries)
    assert len(_global_optimizer_post_hooks) == hooks


def test_a_process_is_measured_without_its_weights():
    before = process_memory([])
    weight = torch.ones(25_000_000)
    assert process_memory([]).anonymous_bytes - before.anonymous_bytes > 0.9 * weight.nbytes
    assert abs(process_memory([weight]).anonymous_bytes - before.anonymous_bytes) < 0.1 * weight.nbytes


@pytest.mark.parametrize("hosts", [None, HOSTS[:2]])
def test_one_host_and_two_plan_the_same_memory_for_the_same_optimizer(hosts):
    """In units of one weight: 4 weights and their gradients, and under AdamW 8 buffers and 2 temporaries."""

    def planned():
        rows = re.findall(r"(?:with|;) ([\d.]+) MB of", str(millrace.explain(model)))
        return sum(map(float, rows)) * 1e6 / WEIGHT_BYTES

    keys = {"memory_bytes": 10**9} | ({} if hosts else {"workers": 1})
    model = millrace.parallelize(four_layers(), hosts=hosts, parallel=keys, verbose=False)
    model(torch.ones(2, 256)).sum().backward()
    assert planned() == pytest.approx(16 + 2 * len(hosts or [0]), abs=2.5)
    torch.optim.SGD(model.parameters()).step()
    model(torch.ones(2, 256)).sum().backward()
    assert planned() == pytest.approx(8, abs=2.5)
    millrace.release(model)


def test_an_assumed_optimizer_rejects_no_model_that_fits_with_the_real_one():
    keys = {"workers": 1, "memory_bytes": 11 * WEIGHT_BYTES}
    model = millrace.parallelize(four_layers(), parallel=keys, train={"fallback": "error"}, verbose=False)
    model(torch.ones(2, 256)).sum().backward()
    assert millrace.explain(model).native_share == 1
    millrace.release(model)


@pytest.mark.parametrize(("weights", "plans_again"), [(10.5, True), (100, False)])
def test_hosts_plan_again_for_a_smaller_optimizer_only_if_memory_was_short(weights, plans_again):
    keys = {"memory_bytes": weights * WEIGHT_BYTES}
    model = millrace.parallelize(four_layers(), hosts=HOSTS[:2], parallel=keys, verbose=False)
    optimizer, epochs = torch.optim.SGD(model.parameters()), []
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.ones(2, 256)).sum().backward()
        optimizer.step()
        epochs.append(cluster_of(model).epoch)
    assert (epochs[1] > epochs[0]) == plans_again and epochs[2] == epochs[1]
    millrace.release(model)
