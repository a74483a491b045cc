"""A script for the tests of `millrace run`. Trains a small model with its workers and without, and compares.

Arguments, if any, are the hosts for parallelize.
"""

import copy
import os
import sys

import torch

import millrace

assert not {"RANK", "LOCAL_RANK", "SLURM_NTASKS", "OMPI_COMM_WORLD_SIZE", "MILLRACE_SECRET"} & {*os.environ}

torch.manual_seed(0)
plain = torch.nn.Sequential(
    *(layer for _ in range(8) for layer in (torch.nn.Linear(16, 16), torch.nn.Tanh()))
)
model = millrace.parallelize(copy.deepcopy(plain), **({"hosts": sys.argv[1:]} if sys.argv[1:] else {}))
inputs = torch.randn(8, 16)
for each in (plain, model):
    optimizer = torch.optim.SGD(each.parameters(), lr=0.1)
    for _ in range(3):
        optimizer.zero_grad()
        each(inputs).square().mean().backward()
        optimizer.step()
torch.testing.assert_close(model.state_dict(), plain.state_dict())
assert any(type(each) is not torch.nn.Parameter for each in model.parameters()), "no weight is on a worker"
print("trained", flush=True)
