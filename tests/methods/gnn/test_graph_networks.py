"""Graph networks through millrace.train."""

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file

import millrace
from millrace._formats.node_data import store_graph

NODES = 96
pytestmark = pytest.mark.usefixtures("isolated")

FULL = os.environ.get("MILLRACE_FULL") == "1"


def make_graph():
    """Two rings, one for each class."""
    nodes = torch.arange(NODES)
    y = nodes % 2
    x = torch.randn(NODES, 4, generator=torch.Generator().manual_seed(0)) / 2 + (2 * y[:, None] - 1)
    is_training = nodes % 3 > 0
    edges = torch.stack([nodes, (nodes + 2) % NODES])
    return {"edge_index": edges, "x": x, "y": y, "train_mask": is_training, "test_mask": ~is_training}


def tables(method, workers=2, **train):
    parallel = {"workers": workers, "graph": method}
    return {"model": {"name": "gcn", "dropout": 0.0}, "parallel": parallel, "train": {"epochs": 30} | train}


def events(run_dir, kind):
    lines = Path(run_dir, "metrics.jsonl").read_text().splitlines()
    return [event for event in map(json.loads, lines) if event["event"] == kind]


def losses(run_dir):
    return [event["loss"] for event in events(run_dir, "step")]


@pytest.mark.parametrize("method", ["partition", "pipegcn", "gnnpipe", "bgl"] if FULL else ["partition"])
def test_every_method_learns(method):
    sampled = {"batch": 32, "eval_every_epochs": 0, "checkpoint_every_epochs": 0} if method == "bgl" else {}
    done = millrace.train(tables(method, **sampled), graph=make_graph())
    assert done["accuracy"] > 0.9  # guessing gives 0.5
    assert events(done["run_dir"], "eval")[-1]["samples"] == NODES // 3


def test_processes_and_an_object_give_the_losses_of_one_worker_and_a_dict():
    millrace.train(tables("partition", 1, dtype="float64"), graph=make_graph(), run_dir="one")
    data = SimpleNamespace(**make_graph())
    millrace.train(tables("partition", dtype="float64"), graph=data, processes=2, run_dir="two")
    assert len(losses("one")) == 30
    assert losses("two") == pytest.approx(losses("one"), rel=1e-9)
    assert len(list(Path("graphs").iterdir())) == 1


def test_a_run_from_a_file_resumes():
    Path("run.toml").write_text('[model]\nname = "graphsage"\nwidth = 8\n[train]\nepochs = 6\n')
    millrace.train("run.toml", graph=make_graph(), run_dir="whole")
    millrace.train("run.toml", graph=make_graph(), overrides={"train.epochs": 3}, run_dir="halves")
    assert millrace.train("run.toml", graph=make_graph(), resume="halves")["steps"] == 3
    assert losses("halves") == losses("whole")


def test_other_forms_of_the_arrays_give_the_same_file(tmp_path):
    graph = make_graph()
    masks = torch.stack([graph["train_mask"], graph["test_mask"]])
    others = [
        {name: tensor.numpy() for name, tensor in graph.items()},
        {name: tensor.tolist() for name, tensor in graph.items()},
        graph | {"x": graph["x"].double().requires_grad_(), "y": graph["y"][:, None].int(), "val_mask": None},
        graph | {"x": graph["x"].to_sparse(), "edge_index": graph["edge_index"].T.contiguous().T},
        graph | {"train_mask": masks[0], "test_mask": masks[1]},
    ]
    file = store_graph(graph, tmp_path)
    assert {store_graph(other, tmp_path / str(n)).name for n, other in enumerate(others)} == {file.name}
    torch.testing.assert_close(load_file(file), graph, rtol=0, atol=0)
    assert store_graph(graph | {"y": 1 - graph["y"]}, tmp_path) != file


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("x", None, "has none"),
        ("x", torch.ones(NODES), r"\[nodes, features\], found float32 \[96\]"),
        ("x", torch.ones(NODES, 4).long(), r"\.float\(\)"),
        ("x", "features", "expected a tensor"),
        ("edge_index", torch.zeros(5, 2).long(), r"\[2, edges\], found int64 \[5, 2\]"),
        ("edge_index", torch.zeros(2, 5), r"\.long\(\)"),
        ("y", torch.zeros(NODES, 2).long(), "one class for each of the 96 rows"),
        ("y", torch.zeros(NODES), "-1 for unlabelled nodes"),
        ("train_mask", torch.arange(NODES), "one bool for each"),
        ("test_mask", torch.ones(NODES, 10).bool(), "one bool for each"),
        ("edge_weight", torch.rand(5), "no values of edges"),
        ("edge_attr", torch.rand(5, 2), "no values of edges"),
        ("valid_mask", torch.ones(NODES).bool(), "unknown array.*val_mask"),
    ],
)
def test_a_wrong_array_is_rejected_by_name(name, value, message):
    with pytest.raises(millrace.Error, match=message) as caught:
        millrace.train(tables("partition"), graph=make_graph() | {name: value})
    assert (caught.value.code, caught.value.key) == ("invalid-argument", name)
    assert not Path("runs").exists()


def test_a_node_out_of_range_is_rejected():
    graph = make_graph()
    graph["edge_index"][1, 5] = NODES
    with pytest.raises(millrace.Error, match="edge 5 joins nodes 5 and 96"):
        millrace.train(tables("partition"), graph=graph)


def test_an_error_in_a_dict_names_the_key_and_no_file():
    with pytest.raises(millrace.Error) as caught:
        millrace.train({"model": {"name": "mlp"}, "data": {"name": "synthetic"}, "train": {"epochs": 0}})
    assert (caught.value.key, caught.value.file) == ("train.epochs", None)
    with pytest.raises(millrace.Error, match="only finite numbers"):
        millrace.train({"train": {"lr": torch.ones(1)}})
    with pytest.raises(millrace.Error, match="pass a TOML file"):
        millrace.train({}, hosts="hosts.txt")


class Convolution(torch.nn.Linear):
    def forward(self, x, edge_index):
        return super().forward(x.index_add(0, edge_index[1], x[edge_index[0]]))


def test_a_module_with_a_graph_is_rejected():
    graph, model = make_graph(), Convolution(4, 2)
    data = SimpleNamespace(**graph)
    with pytest.raises(millrace.Error, match="builtin model"):
        millrace.train(model, graph=data)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with millrace.Trainer(
        model, optimizer, loss=torch.nn.CrossEntropyLoss(), train={"fallback": "error"}
    ) as trainer:
        batches = [data, graph, ((data.x, data.edge_index), data.y)]
        calls = [(trainer.step, batch) for batch in batches] + [(trainer.fit, data), (trainer.fit, [data])]
        for method, argument in calls:
            with pytest.raises(millrace.Error, match=r"builtin model.*graph=data"):
                method(argument)
