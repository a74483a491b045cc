"""Trains under each exchange rule through parallelize, in three processes of torchrun.

Every process also computes all replicas by the rule's definition, in plain PyTorch, and compares.
"""

import contextlib
import copy
import io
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


def through_file(value):
    torch.save(value, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()))


def train(rule, options, steps, checkpoint=None, loads_first=False, layers=(0, 2)):
    """Returns the agreed weights, and the checkpoints from just before and after `release`."""
    model = new_model()
    optimizer = torch.optim.AdamW([each for index in layers for each in model[index].parameters()], 0.01)
    parts = (model, optimizer)
    if not loads_first:
        parallelized(model, rule, options)
    for part, state in zip(parts, checkpoint or (), strict=False):
        part.load_state_dict(copy.deepcopy(state))
    if loads_first:
        parallelized(model, rule, options)
    for step in steps:
        backward(model, step, RANK)
        optimizer.step()
    before = through_file([part.state_dict() for part in parts])
    millrace.release(model)
    after = through_file([part.state_dict() for part in parts])
    return parameters_to_vector(model.parameters()).detach(), before, after


def check_resumption(rule, options, layers=(0, 2)):
    """It stops within a round. With one layer, the optimizer's step leaves the update open."""
    expected, _, _ = train(rule, options, range(STEPS), layers=layers)
    _, before, after = train(rule, options, range(3), layers=layers)
    for checkpoint, loads_first in ((before, True), (after, False)):
        found, _, _ = train(rule, options, range(3, STEPS), checkpoint, loads_first, layers)
        assert torch.equal(found, expected), (rule, loads_first)


def check_other_checkpoints():
    """Process 0's alone, one without the rule's state, one of other options, and one that some lack."""
    options = {"tau": 2}
    _, _, saved = train("diloco", options, range(2))
    dist.broadcast_object_list(saved)
    replicas = Replicas()
    for step in range(4):
        for rank, other in enumerate(replicas.models):
            backward(other, step, rank)
        diloco(replicas, step)
        for optimizer in replicas.optimizers if step == 1 else ():
            optimizer.load_state_dict(copy.deepcopy(replicas.optimizers[0].state_dict()))
    with pytest.warns(match="copy of process 0") if RANK else contextlib.nullcontext():
        torch.testing.assert_close(train("diloco", options, range(2, 4), saved)[0], replicas.shared)
    bare = copy.deepcopy(saved)
    del bare[1]["param_groups"][0]["millrace_rule_0"]
    with pytest.warns(match="starts anew"):
        found, _, _ = train("diloco", {"tau": 1}, range(2), saved)
    assert torch.equal(found, train("diloco", {"tau": 1}, range(2), bare)[0])
    with pytest.raises(millrace.Error, match="only some have loaded"):
        train("diloco", options, range(1), bare if RANK else saved)


def check_rollback():
    model = parallelized(new_model(), "diloco", {"tau": 2})
    parts, results = (model, optimizer := torch.optim.AdamW(model.parameters(), 0.01)), []
    for step in (0, 1, 2, 3, 4, 3, 4):
        backward(model, step, RANK)
        optimizer.step()
        if step == 2:
            saved = through_file([part.state_dict() for part in parts])
        if step == 4:
            results.append(parameters_to_vector(model.parameters()))
            for part, state in zip(parts, copy.deepcopy(saved), strict=True):
                part.load_state_dict(state)
    millrace.release(model)
    assert torch.equal(*results)


def check_unused_weights(rule, options, delay):
    """Process 0 alone uses the last layer, in every other step. Weight decay would move it in the others."""

    def loss(model, step, rank):
        hidden = model[0](torch.full((1, 16), step + rank + 1.0))
        return (hidden if rank or step % 2 else model[2](hidden)).sin().sum()

    model, plain, queue = parallelized(new_model(), rule, options), new_model(), [[None] * 4] * delay
    optimizers = [torch.optim.AdamW(each.parameters(), 0.01, weight_decay=1) for each in (model, plain)]
    for step in range(4):
        loss(model, step, RANK).backward()
        mean = sum(loss(plain, step, rank) for rank in range(PROCESSES)) / PROCESSES
        queue.append(torch.autograd.grad(mean, list(plain.parameters()), allow_unused=True))
        for weight, gradient in zip(plain.parameters(), queue.pop(0), strict=True):
            weight.grad = gradient
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        assert_equal(model, parameters_to_vector(plain.parameters()))
    millrace.release(model)


def check_frozen_weights():
    """The outer momentum moves no frozen layer. Layers that take turns still get their averages."""
    model = parallelized(new_model(), "diloco", {"tau": 2})
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for step in range(STEPS):
        if step == 2:
            frozen = model[0].requires_grad_(False).weight.clone()
        backward(model, step, RANK)
        optimizer.step()
    millrace.release(model)
    assert torch.equal(model[0].weight, frozen)
    model, replicas = parallelized(new_model(), "local-sgd", {"tau": 2}), Replicas()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for step in range(5):
        for rank, each in [(RANK, model), *enumerate(replicas.models)]:
            each[0].requires_grad_(step % 2 == 0)
            backward(each, step, rank)
        optimizer.step()
        averaged_every(2)(replicas, step)
    assert_equal(model, replicas.weights()[RANK])
    millrace.release(model)


# Rules with a state whose results do not depend on the order of arrival.
RESUMED = [
    ("diloco", {"tau": 2}),
    ("diloco", {"tau": 3}, [0]),
    ("local-sgd", {"tau": 2}),
    ("pipe-sgd", {"width": 3}),
    ("powersgd", {"rank": 1}),
    ("daso", {"skip": 3}),
    ("decentralized", {"topology": "exponential"}),
    ("swap", {"tau": 2}),
    ("server-sync", {}),
    ("slim", {"period": 2}),
]


if __name__ == "__main__":
    dist.init_process_group("gloo")
    for case in CASES:
        check_rule(*case)
    check_other_loops()
    with nn.modules.module.register_module_forward_pre_hook(lambda *_: None):  # saves the conversions
        for case in RESUMED if os.environ.get("MILLRACE_FULL") == "1" else RESUMED[:2]:
            check_resumption(*case)
        check_rollback()
        for case in (("powersgd", {"warmup": 9}, 0), ("gradient-flow", {}, 0), ("pipe-sgd", {}, 1)):
            check_unused_weights(*case)
        check_frozen_weights()
        check_other_checkpoints()
    others = {name: {} for name in ("cdd", "daso", "swap", "server-async", "downpour", "dssp", "slim")}
    millrace.release(parallelized(new_model(), "daso", {"node_size": dist.get_world_size()}))
    with pytest.raises(millrace.Error, match="a divisor of the number of replicas"):
        parallelized(new_model(), "daso", {"node_size": dist.get_world_size() + 1})
    check_that_no_rule_is_ignored(others | {"gosgd": {"probability": 0.5}, "powersgd": {"rank": 1}})
    with pytest.raises(millrace.Error, match=r"needs millrace\.Trainer"):
        parallelized(new_model(), "gradient-flow", {"density": 0.5})
    unreleased = parallelized(new_model(), "easgd", {})  # the end of the script ends its server
    backward(unreleased, 0, RANK)
    torch.optim.SGD(unreleased.parameters(), 0.1).step()
    if RANK == 0:  # the lines of several processes would mix
        print("checked", *sorted({case[0] for case in CASES} | others.keys() | {"gosgd"}), flush=True)
