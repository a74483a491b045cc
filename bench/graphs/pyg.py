"""Full-graph GraphSAGE in PyTorch Geometric: the twin of the builtin model `graphsage`."""

import ctypes
import importlib
import itertools
import warnings
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from runner.processes import Channel

_M_TRIM_THRESHOLD, _M_MMAP_MAX = -1, -4


@dataclass(frozen=True)
class GraphSage:
    layers: int
    width: int
    dropout: float  # of every layer's input


@dataclass(frozen=True)
class Setup:
    reduction: str  # of the sparse product: "mean", or "sum" over rows already divided by their degrees
    keeps_memory: bool  # saves the page faults of every step, as Millrace does


SETUPS = {r + "+heap" * keeps: Setup(r, keeps) for r in ("mean", "sum") for keeps in (False, True)}


def import_geometric() -> Any:
    """On import, PyG 2.8 calls torch.jit.script, which PyTorch 2.16 lacks. SAGEConv does not need it."""
    vars(importlib.import_module("torch.jit")).setdefault("script", lambda code: code)
    return importlib.import_module("torch_geometric")


def make_adjacency(edge_index: Any, nodes: int, reduction: str) -> Any:
    """A CSR matrix whose rows are the targets. The edges are sorted and symmetric."""
    warnings.filterwarnings("ignore", "Sparse")
    weights = 1 / edge_index[0].bincount()[edge_index[0]] if reduction == "sum" else None
    return import_geometric().utils.to_torch_csr_tensor(edge_index, weights, size=nodes, is_coalesced=True)


def train(file: Path, model: GraphSage, setup: Setup, threads: int, channel: Channel) -> None:
    """Trains without end."""
    import torch
    from safetensors.torch import load_file

    if setup.keeps_memory:
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_MAX, 0)
        mallopt(_M_TRIM_THRESHOLD, -1)
    torch.set_num_threads(threads)
    graph = load_file(file)
    x, y = graph["x"], graph["y"]
    adjacency = make_adjacency(graph.pop("edge_index"), len(x), setup.reduction)
    targets = torch.where(graph["train_mask"], y, -100)  # cross_entropy's ignore_index
    widths = [x.shape[1], *[model.width] * (model.layers - 1), int(y.max()) + 1]
    conv = import_geometric().nn.SAGEConv
    layers = torch.nn.ModuleList(conv(*sizes, aggr=setup.reduction) for sizes in itertools.pairwise(widths))
    optimizer = torch.optim.Adam(layers.parameters(), lr=0.01, fused=True)
    while True:
        optimizer.zero_grad()
        rows = x
        for number, layer in enumerate(layers):
            rows = torch.nn.functional.dropout(rows.relu_() if number else rows, model.dropout)
            rows = layer(rows, adjacency)
        loss: Any = torch.nn.functional.cross_entropy(rows, targets)
        loss.backward()
        optimizer.step()
        channel.send("step", loss=loss.item())
