"""Trains under each exchange rule through parallelize, in three processes of torchrun.

Every process also computes all replicas by the rule's definition, in plain PyTorch, and compares.
"""

import copy
import itertools
import os

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import millrace

PROCESSES, STEPS = 3, 6
RANK = int(os.environ["RANK"])
torch.set_default_dtype(torch.float64)


def new_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 2))


def backward(model, step, rank):
    """One sample, so that the sum over the processes has rank 3."""
    sample = torch.randn(1, 16, generator=torch.Generator().manual_seed(step * PROCESSES + rank))
    model.zero_grad()
    model(sample).sin().sum().backward()


class Replicas:
    """All processes' models and optimizers. `shared` is a server's or an outer optimizer's weights."""

    def __init__(self):
        self.models = [new_model() for _ in range(PROCESSES)]
        self.optimizers = [torch.optim.AdamW(each.parameters(), 0.01) for each in self.models]
        self.shared, self.memory = self.weights()[0], None

    def weights(self):
        return torch.stack([parameters_to_vector(each.parameters()).detach() for each in self.models])

    def set_weights(self, weights):
        for model, own in zip(self.models, weights.expand(PROCESSES, -1), strict=True):
            vector_to_parameters(own.clone(), model.parameters())

    def mean_gradients(self):
        columns = zip(*(each.parameters() for each in self.models), strict=True)
        return [torch.stack([each.grad for each in column]).mean(0) for column in columns]

    def step(self, gradients="own"):
        """Returns each replica's change."""
        before = self.weights()
        for model, optimizer in zip(self.models, self.optimizers, strict=True):
            for index, each in enumerate(model.parameters() if gradients != "own" else ()):
                each.grad = gradients and gradients[index].clone()
            optimizer.step()
        return self.weights() - before


def averaged_gradients(replicas, step):
    replicas.step(replicas.mean_gradients())


def averaged_every(tau):
    def update(replicas, step):
        replicas.step()
        if (step + 1) % tau == 0:
            replicas.set_weights(replicas.weights().mean(0))

    return update


def pipe_sgd(replicas, step):
    earlier, replicas.memory = replicas.memory, replicas.mean_gradients()
    replicas.step(earlier)


def diloco(replicas, step):
    replicas.step()
    if (step + 1) % 2 == 0:
        displacement = replicas.shared - replicas.weights().mean(0)
        replicas.memory = displacement + (0 if replicas.memory is None else 0.9 * replicas.memory)
        replicas.shared = replicas.shared - 0.7 * (displacement + 0.9 * replicas.memory)
        replicas.set_weights(replicas.shared)


def decentralized(replicas, step):
    mixed = replicas.weights().mean(0)
    replicas.set_weights(mixed + replicas.step())


def easgd(replicas, step):
    replicas.step()
    weights = replicas.weights()
    for own in weights if (step + 1) % 2 == 0 else ():
        pull = 0.3 * (own - replicas.shared)
        own -= pull
        replicas.shared = replicas.shared + pull
    replicas.set_weights(weights)


def asgd(replicas, step):
    changes = replicas.step()
    replicas.memory = changes if replicas.memory is None else replicas.memory + changes
    if (step + 1) % 2 == 0:
        weights = replicas.shared + replicas.memory.cumsum(0)
        replicas.shared, replicas.memory = weights[-1], None
        replicas.set_weights(weights)


def mean_weights(replicas):
    return replicas.weights().mean(0)


def shared_weights(replicas):
    return replicas.shared


# The rule, its options, its update, and the weights that it agrees on in the end.
CASES = [
    ("bsp-average", {}, averaged_every(1), mean_weights),
    ("local-sgd", {"tau": 4}, averaged_every(4), mean_weights),
    ("server-sync", {}, averaged_every(1), mean_weights),
    ("server-bounded", {"staleness": 0}, averaged_every(1), mean_weights),
    ("diloco", {"tau": 2}, diloco, shared_weights),
    ("pipe-sgd", {}, pipe_sgd, mean_weights),
    ("gradient-flow", {}, averaged_gradients, mean_weights),
    ("powersgd", {"rank": 3}, averaged_gradients, mean_weights),  # its factors then lose nothing
    ("decentralized", {"topology": "complete"}, decentralized, mean_weights),
    ("easgd", {"tau": 2, "alpha": 0.3}, easgd, shared_weights),
    ("asgd", {"tau": 2}, asgd, shared_weights),
]
IN_ORDER = ("easgd", "asgd")  # the order of arrival matters, so after the first step the processes take turns


def assert_equal(model, weights):
    torch.testing.assert_close(parameters_to_vector(model.parameters()), weights, atol=1e-9, rtol=0)


def parallelized(model, rule, options):
    return millrace.parallelize(model, parallel={"rule": rule, "workers": 1}, rule=options, verbose=False)


def check_rule(rule, options, update, agreed):
    model, replicas = parallelized(new_model(), rule, options), Replicas()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for step in range(STEPS):
        backward(model, step, RANK)
        for turn in range(PROCESSES) if rule in IN_ORDER and step else [RANK]:
            if turn == RANK:
                optimizer.step()
            dist.barrier()
        for rank, other in enumerate(replicas.models):
            backward(other, step, rank)
        update(replicas, step)
        assert_equal(model, replicas.weights()[RANK])
    millrace.release(model)
    assert_equal(model, agreed(replicas))


def check_other_loops():
    """Two optimizers, a closure, and a library's DDP around the model."""
    model, replicas = parallelized(new_model(), "local-sgd", {"tau": 2}), Replicas()
    wrapped = nn.parallel.DistributedDataParallel(model)
    first, second = (torch.optim.AdamW(model[index].parameters(), 0.01) for index in (0, 2))
    for step in range(3):
        first.step(lambda step=step: backward(wrapped, step, RANK))
        second.step()
        for rank, other in enumerate(replicas.models):
            backward(other, step, rank)
        averaged_every(2)(replicas, step)
        assert_equal(model, replicas.weights()[RANK])
    millrace.release(model)


def check_that_no_rule_is_ignored(rules):
    """Each must differ from training alone, and end with equal weights in all processes."""
    for rule, options in rules.items():
        alone = new_model()
        model = parallelized(copy.deepcopy(alone), rule, options)
        optimizers = {each: torch.optim.SGD(each.parameters(), 0.1) for each in (model, alone)}
        for step, (each, optimizer) in itertools.product(range(STEPS), optimizers.items()):
            backward(each, step, RANK)
            optimizer.step()
        millrace.release(model)
        weights = parameters_to_vector(model.parameters()).detach()
        assert not torch.allclose(weights, parameters_to_vector(alone.parameters())), rule
        dist.broadcast(of_first := weights.clone(), 0)
        assert torch.equal(weights, of_first) and weights.isfinite().all(), rule


if __name__ == "__main__":
    dist.init_process_group("gloo")
    for case in CASES:
        check_rule(*case)
    check_other_loops()
    others = {name: {} for name in ("cdd", "daso", "swap", "server-async", "downpour", "dssp", "slim")}
    check_that_no_rule_is_ignored(others | {"gosgd": {"probability": 0.5}, "powersgd": {"rank": 1}})
    with pytest.raises(millrace.Error, match=r"needs millrace\.Trainer"):
        parallelized(new_model(), "gradient-flow", {"density": 0.5})
    unreleased = parallelized(new_model(), "easgd", {})  # the end of the script ends its server
    backward(unreleased, 0, RANK)
    torch.optim.SGD(unreleased.parameters(), 0.1).step()
    if RANK == 0:  # the lines of several processes would mix
        print("checked", *sorted({case[0] for case in CASES} | others.keys() | {"gosgd"}), flush=True)
