"""The WordNet examples on a small graph of the same format, and the untimed parts of their benchmarks."""

import json
import sys
from pathlib import Path

import pytest
from safetensors.numpy import load_file

import millrace

ROOT = Path(__file__).parents[3]
sys.path.insert(0, str(ROOT / "bench"))

from graphs.datasets import write_communities, write_wordnet  # noqa: E402
from graphs.traffic import formula_bytes, halo_nodes  # noqa: E402
from runner.program import payload_bytes  # noqa: E402

SYNSETS = 40  # per file


@pytest.fixture
def wordnet(tmp_path):
    """Each synset points to the next one, and to the noun of its own number."""
    for label, (part, name) in enumerate({"n": "noun", "v": "verb", "s": "adj", "r": "adv"}.items()):
        lines = [
            f"{i:08} {label:02} {part} 01 word 0 002 @ {(i + 1) % SYNSETS:08} {part} 0000 + {i:08} n 0000 "
            f"| A {name}, of the {'x' * (i % 7)}th kind\n"
            for i in range(SYNSETS)
        ]
        (tmp_path / f"data.{name}").write_text("  1 The licence\n" + "".join(lines))
    return tmp_path


def losses(done):
    events = map(json.loads, Path(done["run_dir"], "metrics.jsonl").read_text().splitlines())
    return [event["loss"] for event in events if event["event"] == "step"]


@pytest.mark.parametrize("method", ["partition", "pipegcn", "gnnpipe", "bgl"])
def test_an_example_lowers_its_loss(method, wordnet):
    overrides = {"data.path": wordnet, "train.epochs": 10, "train.checkpoint_every_epochs": 0}
    found = losses(millrace.train(ROOT / f"examples/wordnet_{method}.toml", overrides=overrides))
    assert len(found) == 10
    assert found[-1] < found[0]


def test_the_benchmarks_wordnet_is_the_builtin_one(wordnet):
    write_wordnet(Path("graph.safetensors"), wordnet, 256)
    graph = {name: array for name, array in load_file("graph.safetensors").items() if "mask" not in name}
    config = {"model": {"name": "graphsage", "width": 8}, "train": {"epochs": 2}}
    copy = millrace.train(config, graph=graph)
    builtin = millrace.train(config | {"data": {"name": "wordnet", "path": wordnet}})
    assert losses(copy) == pytest.approx(losses(builtin), rel=1e-5)  # features may differ in the last bit


def test_the_benchmarks_communities_mostly_join_equal_labels():
    write_communities(Path("graph.safetensors"), 2100, 4)
    graph = load_file("graph.safetensors")
    sources, targets = graph["y"][graph["edge_index"]]
    assert 0.85 < (sources == targets).mean() < 0.95


@pytest.mark.parametrize("method", ["partition", "gnnpipe"])
def test_the_link_benchmarks_formula_gives_the_traced_bytes(method, capfd):
    config = {
        "model": {"name": "gcnii", "layers": 8, "width": 16},
        "data": {"name": "communities", "nodes": 400, "features": 4},
        "parallel": {"workers": 2, "graph": method},
        "train": {"epochs": 3},
    }
    trace = json.loads(Path(millrace.train(config, verbose=True)["run_dir"], "trace.json").read_text())
    halo = halo_nodes("".join(capfd.readouterr())) if method == "partition" else 0
    assert payload_bytes(trace) == formula_bytes(method, 400, halo, layers=8, width=16) > 0
