"""Writes graphs as safetensors files, so that Millrace and PyTorch Geometric read the same arrays."""

import re
import zlib
from pathlib import Path
from typing import Any

import numpy
from safetensors.numpy import save_file

TRAIN_SHARE = 0.6
PARTS_OF_SPEECH = {"n": "noun", "v": "verb", "a": "adj", "r": "adv"}


def write_graph(file: Path, edges: Any, x: Any, y: Any) -> None:
    """Stores each edge once in each direction, sorted, and no self-loops: the graph that Millrace makes."""
    nodes = len(x)
    edges = edges[:, edges[0] != edges[1]]
    codes = numpy.unique(numpy.concatenate([edges[0] * nodes + edges[1], edges[1] * nodes + edges[0]]))
    is_training = numpy.random.default_rng(0).random(nodes) < TRAIN_SHARE
    arrays: dict[str, Any] = {"edge_index": numpy.stack(numpy.divmod(codes, nodes)), "x": x, "y": y}
    save_file(arrays | {"train_mask": is_training, "test_mask": ~is_training}, file)


def write_wordnet(file: Path, folder: Path, width: int) -> None:
    """The nodes, edges, features and labels of dataset `wordnet`; wndb(5) describes the files."""
    synsets = [
        (part, *line.split("|", 1))
        for part, name in PARTS_OF_SPEECH.items()
        for line in (folder / f"data.{name}").read_text(encoding="latin-1").splitlines()
        if not line.startswith("  ")
    ]
    node_of = {(part, head[:8]): node for node, (part, head, _) in enumerate(synsets)}
    x = numpy.zeros((len(synsets), width), numpy.float32)
    edges, labels = [], []
    for node, (_, head, gloss) in enumerate(synsets):
        fields = head.split()
        labels.append(int(fields[1]))
        count_at = 4 + 2 * int(fields[3], 16)
        for at in range(count_at + 1, count_at + 1 + 4 * int(fields[count_at]), 4):
            edges.append((node, node_of[fields[at + 2].replace("s", "a"), fields[at + 1]]))
        words = {zlib.crc32(word.encode()) % width for word in re.findall("[a-z]+", gloss.lower())}
        x[node, list(words)] = max(len(words), 1) ** -0.5
    write_graph(file, numpy.array(edges).T, x, numpy.array(labels))


def write_communities(file: Path, nodes: int, width: int) -> None:
    """A random graph with the defaults of dataset `communities`."""
    size, classes, degree, mixing = 250, 8, 10, 0.1
    random = numpy.random.default_rng(0)
    places = numpy.arange(nodes).repeat(degree // 2)  # a community is a range of places
    inside = numpy.minimum(places // size * size + random.integers(size, size=len(places)), nodes - 1)
    anywhere = random.integers(nodes, size=len(places))
    others = numpy.where(random.random(len(places)) < mixing, anywhere, inside)
    node_at = random.permutation(nodes)
    y = numpy.argsort(node_at) // size % classes
    x = random.standard_normal((nodes, width), numpy.float32)
    x += (random.standard_normal((classes, width), numpy.float32) / width**0.5)[y]
    write_graph(file, node_at[numpy.stack([places, others])], x, y)
