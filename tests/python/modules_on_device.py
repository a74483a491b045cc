"""Trains a module that is on a simulated GPU, against PyTorch on the CPU."""

import copy

import simulated_gpus
import torch
from torch import nn

import millrace

DEVICE = torch.device(simulated_gpus.NAME, 0)
LOSS = nn.CrossEntropyLoss()
OPTIONS = {"parallel": {"workers": 1, "microbatches": 2}, "train": {"fallback": "error"}, "verbose": False}


class Side:
    def __init__(self, model, batch, device):
        self.model, self.batch = copy.deepcopy(model).to(device), tuple(each.to(device) for each in batch)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9, foreach=False)

    def step(self):
        self.optimizer.zero_grad()
        LOSS(self.model(self.batch[0]), self.batch[1]).backward()
        self.optimizer.step()

    def edit_frozen_weight(self):
        self.model[2].weight.mul_(0.5)


def sides():
    torch.manual_seed(1)
    frozen = nn.Linear(8, 8).requires_grad_(False)
    model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), frozen, nn.Linear(8, 3))
    batch = torch.randn(8, 6), torch.randint(3, (8,))
    return Side(model, batch, DEVICE), Side(model, batch, "cpu")


def assert_same(found, expected):
    for ours, theirs in zip(found, expected, strict=True):
        assert ours.device == DEVICE
        torch.testing.assert_close(ours.detach().cpu(), theirs.detach())


def check_trainer(live):
    ours, theirs = sides()
    with millrace.Trainer(ours.model, ours.optimizer, loss=LOSS, live=live, **OPTIONS) as trainer:
        for _ in range(2):
            ours.edit_frozen_weight()
            theirs.edit_frozen_weight()
            trainer.step(ours.batch)
            theirs.step()
        assert trainer.verify(ours.batch)
        assert_same([trainer.predict(ours.batch[0])], [theirs.model(theirs.batch[0])])
        assert_same(ours.model.parameters(), theirs.model.parameters())
    ours.step()  # with the momentum that the trainer has written back
    theirs.step()
    assert_same(ours.model.parameters(), theirs.model.parameters())


class Branching(nn.Sequential):
    def forward(self, x):
        return super().forward(x if x.sum() > 0 else -x)


def check_fallback():
    ours, theirs = sides()
    for side in (ours, theirs):
        side.model = Branching(*side.model)
    with millrace.Trainer(ours.model, ours.optimizer, loss=LOSS, verbose=False) as trainer:
        for batch in (ours.batch, theirs.batch):  # also one on the host
            trainer.step(batch)
            theirs.step()
    assert_same(ours.model.parameters(), theirs.model.parameters())


def check_parallelize():
    ours, theirs = sides()
    millrace.parallelize(ours.model, **OPTIONS)
    for side in (ours, theirs) * 3:
        side.step()
        side.edit_frozen_weight()
    assert millrace.explain(ours.model).native_share == 1
    assert_same(ours.model.parameters(), theirs.model.parameters())
    millrace.release(ours.model)


def check_timing_against_python():
    ours, theirs = sides()
    millrace.parallelize(ours.model, verbose=False)
    ours.step()
    theirs.step()
    assert_same(ours.model.parameters(), theirs.model.parameters())
    millrace.release(ours.model)


def check_all():
    torch.backends.cuda.matmul.allow_tf32 = True
    check_trainer(live=False)
    check_trainer(live=True)
    check_fallback()
    check_parallelize()
    check_timing_against_python()
    assert torch.backends.cuda.matmul.allow_tf32 and torch.backends.cudnn.allow_tf32
