"""Random programs on the interface of DistributedDataParallel, which two processes run together."""

import contextlib
import random

import torch
import torch.distributed as dist
from parallelizing import Net, randn, state_of
from torch import nn
from torch.distributed.algorithms import Join
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.utils.checkpoint import checkpoint


def heads(self, x, names):
    hidden = self.norm(self.a(x)) * self.own.weight
    return sum(getattr(self, name)(hidden) for name in names)


def summing_hook(state, bucket):
    work = dist.all_reduce(bucket.buffer().mul_(0.25), async_op=True)
    return work.get_future().then(lambda future: future.value()[0])


class Program:
    """Each step is a method. `random` is equal in both processes; PyTorch's generator is not.

    DDP needs `find_unused_parameters` for some steps, and refuses others with it. `skips` is that option.
    """

    def __init__(self, seed, wrap):
        self.random, self.rank, self.log = random.Random(seed), dist.get_rank(), []
        torch.manual_seed(2 * seed + self.rank)
        self.skips = self.random.random() < 0.5
        self.inner = Net(heads, norm=nn.BatchNorm1d(6), own=nn.LayerNorm(6, bias=False))
        nn.init.normal_(self.inner.own.weight)
        if self.random.random() < 0.3:
            self.inner._ddp_params_and_buffers_to_ignore = ["own.weight", "norm.running_var"]
        self.model = wrap(self.inner, self.skips)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01, momentum=0.9)
        self.has_hook = False

    def run(self, steps):
        """Returns the name of each step, with its outputs and the model's state afterwards."""
        choices = [self.train] * 4 + [self.update] * 2
        choices += [self.evaluate, self.two_calls, self.two_passes, self.dropped_call, self.input_gradient]
        choices += [self.call_module, self.edit_buffer, self.load, self.add_hook, self.join, self.exhaust]
        choices += [self.freeze, self.other_mode] if self.skips else [self.checkpointed, self.other_mode]
        for step in self.random.choices(choices, k=steps):
            outputs = step()
            found = torch.utils._pytree.tree_map_only(
                torch.Tensor, lambda each: each.detach().clone(), (outputs, state_of(self.inner))
            )
            self.log.append((step.__name__, found))
        return self.log

    def names(self):
        return self.random.choices(["b", "c", "bc"], k=2)[self.rank] if self.skips else "bc"

    def loss(self, names=None, model=None):
        return (model or self.model)(randn(6, 4), names or self.names()).square().mean()

    @contextlib.contextmanager
    def any_synchronization(self):
        way = self.random.choice(["on", "on", "no_sync", "attribute"])
        self.model.require_backward_grad_sync = way != "attribute"
        with self.model.no_sync() if way == "no_sync" else contextlib.nullcontext():
            yield
        self.model.require_backward_grad_sync = True

    def train(self):
        with self.any_synchronization():
            loss = self.loss()
        with self.any_synchronization():  # has no effect: the call decides
            loss.backward()
        return loss

    def synchronized(self, names=None):
        (loss := self.loss(names)).backward()
        return loss

    def update(self):
        loss = self.synchronized()
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=self.random.random() < 0.7)
        return loss

    def evaluate(self):
        self.model.train(self.random.random() < 0.2)
        with torch.no_grad():
            losses = [self.loss() for _ in range(self.random.randint(1, 2))]
        self.model.train()
        return losses

    def other_mode(self):
        self.model.eval()
        loss = self.synchronized()
        self.model.train()
        return loss

    def two_calls(self):
        names, losses = self.names(), []
        for _ in range(2):
            with self.any_synchronization():
                losses.append(self.loss(names))
        sum(losses).backward()
        return losses

    def two_passes(self):
        loss = self.loss()
        loss.backward(retain_graph=True)
        loss.backward()

    def dropped_call(self):
        return self.loss(), self.random.random() < 0.5 and self.evaluate(), self.synchronized()

    def input_gradient(self):
        x = randn(6, 4).requires_grad_()
        return torch.autograd.grad(self.model(x, "bc").square().sum(), x), self.synchronized()

    def checkpointed(self):
        x = randn(6, 4).requires_grad_()
        output = self.model(x, "bc")
        (output.square().sum() + checkpoint(torch.sin, output, use_reentrant=True).sum()).backward()
        return x.grad

    def call_module(self):
        """One process or both bypass the wrapper."""
        ranks, way = self.random.choice([[0], [1], [0, 1]]), self.random.randrange(4)
        trains = self.random.random() < 0.5
        if self.rank in ranks:
            module, x = self.model.module.train(trains), randn(6, 4)
            calls = [
                lambda: module(x, "bc"),
                lambda: module.forward(x, "bc"),
                lambda: self.model.module.a(x),
                lambda: self.model.module.b(self.model.module.a(x)),
            ]
            calls[way]().square().mean().backward()
            module.train()
        dist.barrier()
        return trains and self.train()  # see edit_buffer

    def edit_buffer(self):
        """A training call follows. Unlike in DDP, one that evaluates would not see process 0's edit."""
        self.model.module.norm.running_mean.add_(self.rank + 1)
        return self.train()

    def load(self):
        values = {name: torch.full_like(value, 1) for name, value in self.inner.norm.state_dict().items()}
        values = {f"norm.{name}": value for name, value in values.items()}
        if self.random.random() < 0.5:
            return self.model.module.load_state_dict(values, strict=False).unexpected_keys == []
        values = {f"module.{name}": value for name, value in values.items()}
        return self.model.load_state_dict(values, strict=False).unexpected_keys == []

    def freeze(self):
        self.optimizer.zero_grad()
        self.synchronized("bc")
        weight = self.random.choice([self.inner.a.weight, self.inner.c.bias]).requires_grad_(False)
        loss = self.update()
        weight.requires_grad_()
        return loss

    def add_hook(self):
        hook = self.random.choice([default_hooks.allreduce_hook, summing_hook])
        if not self.has_hook:
            self.model.register_comm_hook(None, hook)
        self.has_hook = True

    def join(self):
        batches = [self.random.randint(0, 3) for _ in range(2)]
        divides, accumulates = self.random.random() < 0.5, self.random.random() < 0.5
        if self.random.random() < 0.5:
            context = self.model.join(divide_by_initial_world_size=divides)
        else:
            context = Join([self.model], divide_by_initial_world_size=divides)
        self.update()  # otherwise DDP counts the gradients of a process that has joined as used
        with context:
            for _ in range(batches[self.rank]):
                if accumulates:
                    with self.model.no_sync():
                        self.synchronized("bc")
                self.synchronized("bc")
                self.optimizer.step()
                self.optimizer.zero_grad()

    def exhaust(self):
        first, made = self.random.randrange(2), 0
        with contextlib.suppress(RuntimeError), self.model.join(throw_on_early_termination=True):
            for _ in range(1 if self.rank == first else 3):
                self.synchronized("bc")
                made += 1
        return made
