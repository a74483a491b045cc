"""Frozen weights count in memory plans."""

import itertools
import json
from pathlib import Path

import commanding
import pytest
import torch
from parallelizing import STRICT
from torch import nn
from torch.nn import functional as F

import millrace

pytestmark = pytest.mark.usefixtures("isolated")


def frozen_trainer(parallel, widths=(256,) * 7, **options):
    model = nn.Sequential(*itertools.starmap(nn.Linear, itertools.pairwise(widths)))
    for layer in model:
        layer.weight.requires_grad_(False)
    optimizer = torch.optim.SGD([layer.bias for layer in model], 0.1)
    return model, millrace.Trainer(
        model, optimizer, loss=F.mse_loss, parallel=parallel, verbose=False, **options
    )


FROZEN_BYTES, BATCH = 6 * 4 * 256**2, (torch.ones(4, 256),) * 2


@pytest.mark.parametrize("parallel", [{"workers": 1}, {"stages": 2}, {"replicas": 2}])
def test_frozen_weights_count_once_in_a_process(parallel):
    with frozen_trainer(parallel)[1] as trainer:
        memory = trainer.plan(BATCH).to_dict()["memory"]
    assert FROZEN_BYTES <= sum(rank["weight_bytes"] for rank in memory) < 1.02 * FROZEN_BYTES


def test_frozen_weights_must_fit():
    parallel = {"stages": 2, "memory_bytes": FROZEN_BYTES // 3}
    model, trainer = frozen_trainer(parallel)
    with trainer, pytest.raises(millrace.Error, match="fits in memory"):
        trainer.plan(BATCH)
    with pytest.raises(millrace.Error, match="fits in memory"):
        millrace.parallelize(model, parallel=parallel, train=STRICT)(BATCH[0])


@pytest.mark.parametrize("processes", [1, 2])
def test_frozen_weights_that_are_in_memory_raise_a_measured_limit(processes):
    _, trainer = frozen_trainer({"stages": 2}, (256, 64, 256, 256), processes=processes, run_dir="run")
    with trainer:
        trainer.fit([BATCH])
    limits = json.loads(Path("run/cluster.json").read_text())["device"]["memory_bytes"]
    first, second = (rank["weight_bytes"] for rank in json.loads(Path("run/plan.json").read_text())["memory"])
    assert limits[1] - limits[0] == pytest.approx(second - first, rel=0.05)


def test_only_a_given_limit_refuses_frozen_weights():
    Path("run.toml").write_text(
        '[model]\nname = "mlp"\n[data]\nname = "synthetic"\n[parallel]\nworkers = 1\n'
    )
    commanding.millrace("profile run.toml")
    profile = json.loads(Path("profile.json").read_text())
    profile["layers"][0]["frozen_bytes"] = 10**14
    Path("profile.json").write_text(json.dumps(profile))
    for planner in ("auto", "one"):
        command = f"train run.toml --profile profile.json --dry-run --set parallel.plan={planner}"
        done = commanding.millrace(command)
        assert "memory may run out" in done.stdout + done.stderr
        refused = commanding.millrace(command, "--set", "parallel.memory_bytes=1000000000", status=2)
        assert "fits in memory" in refused.stderr


def test_layers_move_so_that_frozen_weights_fit():
    tables = nn.ModuleList(nn.Embedding(20_000, 8).requires_grad_(False) for _ in range(2))

    class Lookups(nn.Module):
        def __init__(self):
            super().__init__()
            self.heavy, self.tables = nn.Sequential(nn.Linear(8, 64), nn.Linear(64, 8)), tables
            self.blocks = nn.ModuleList(nn.Linear(8, 8) for _ in tables)

        def forward(self, rows):
            x = self.heavy(rows[:, None].expand(-1, 8).float())
            for table, block in zip(self.tables, self.blocks, strict=True):
                x = block(x) + table(rows)
            return x

    model, table_bytes = Lookups(), tables[0].weight.nbytes
    optimizer = torch.optim.SGD([each for each in model.parameters() if each.requires_grad], 0.1)
    parallel = {"stages": 2, "memory_bytes": 3 * table_bytes // 2}
    with millrace.Trainer(model, optimizer, loss=F.mse_loss, parallel=parallel, verbose=False) as trainer:
        memory = trainer.plan((torch.arange(4), torch.ones(4, 8))).to_dict()["memory"]
    assert [rank["weight_bytes"] // table_bytes for rank in memory] == [1, 1]
