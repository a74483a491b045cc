"""Stores a graph's arrays in the file that dataset ``graph`` reads, and recognizes graphs in batches."""

import hashlib
import tempfile
from collections.abc import Mapping
from pathlib import Path

import numpy
import torch
from safetensors.torch import save_file
from torch import Tensor

from .._errors import Error, invalid

_REQUIRED = ("edge_index", "x", "y")
_MASKS = ("train_mask", "val_mask", "test_mask")
_EDGE_VALUES = ("edge_weight", "edge_attr", "edge_type", "edge_time")


def store_graph(graph: object, folder: Path) -> Path:
    """Writes the graph to a file named by its contents, which runs and processes on one graph share."""
    tensors = _checked_tensors(graph)
    digest = hashlib.sha256()
    for name, tensor in tensors.items():
        digest.update(f"{name} {list(tensor.shape)}".encode())
        digest.update(tensor.numpy().data)
    file = folder.absolute() / f"{digest.hexdigest()[:16]}.safetensors"
    if not file.exists():
        try:
            folder.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=folder) as scratch:
                save_file(tensors, Path(scratch, "graph"))
                Path(scratch, "graph").replace(file)
        except Exception as error:  # safetensors has an exception type of its own
            message = f"cannot store the graph ({error}); choose another run_dir"
            raise Error(message, code="bad-file", file=str(folder)) from error
    return file


def reject_graphs(batch: object) -> None:
    """Raises for a graph, which a conversion would cut as if its rows were independent samples."""
    if holds_graph(batch):
        raise Error(
            "the rows of a graph are not independent samples; to divide a graph among workers, use a builtin "
            "model (gcn, graphsage, gat or gcnii), as in "
            'millrace.train({"model": {"name": "gcn"}}, graph=data)',
            code="unsupported",
        )


def holds_graph(part: object) -> bool:
    edges = _member(part, "edge_index")
    if isinstance(edges, Tensor) and edges.dim() == 2 and len(edges) == 2:
        return True
    items = part.values() if isinstance(part, Mapping) else part if isinstance(part, tuple | list) else ()
    return any(map(holds_graph, items))


def _member(graph: object, name: str) -> object:
    return graph.get(name) if isinstance(graph, Mapping) else getattr(graph, name, None)


def _checked_tensors(graph: object) -> dict[str, Tensor]:
    """Checks shapes and dtypes. The dataset checks the values."""
    _check_names(graph)
    given = {name: value for name in _REQUIRED + _MASKS if (value := _member(graph, name)) is not None}
    tensors = {name: _dense(name, value) for name, value in given.items()}
    x, edges, y = tensors["x"], tensors["edge_index"], tensors["y"]
    _expect("x", x, x.dim() == 2 and x.numel() > 0, "the shape [nodes, features]")
    _expect("x", x, x.is_floating_point(), "floating-point numbers", "convert it with .float()")
    _expect("edge_index", edges, edges.dim() == 2 and len(edges) == 2, "the shape [2, edges]")
    _expect("edge_index", edges, _is_integer(edges), "node numbers", "convert it with .long()")
    _expect("y", y, y.shape in ((len(x),), (len(x), 1)), f"one class for each of the {len(x)} rows of x")
    _expect("y", y, _is_integer(y), "class numbers", "convert it with .long(), with -1 for unlabelled nodes")
    masks = {name: tensors[name] for name in _MASKS if name in tensors}
    for name, mask in masks.items():
        is_mask = mask.shape == (len(x),) and mask.dtype == torch.bool
        _expect(name, mask, is_mask, f"one bool for each of the {len(x)} rows of x")
    stored = {"edge_index": edges.long(), "x": x.float(), "y": y.long().reshape(-1)}
    # safetensors rejects tensors that share memory, such as the rows of one array of masks.
    stored |= {name: mask.clone() for name, mask in masks.items()}
    return {name: tensor.contiguous() for name, tensor in stored.items()}


def _check_names(graph: object) -> None:
    known = _REQUIRED + _MASKS
    for name in graph if isinstance(graph, Mapping) else ():
        if name not in known + _EDGE_VALUES:
            raise invalid(f"unknown array; a graph has {', '.join(known)}", name)
    for name in _REQUIRED:
        if _member(graph, name) is None:
            advice = "pass a PyTorch Geometric Data or a dict, with edge_index, x and y"
            raise invalid(f"the {type(graph).__name__} has none; {advice}", name)
    for name in _EDGE_VALUES:
        if _member(graph, name) is not None:
            raise invalid("the graph models use no values of edges; remove it to train without it", name)


def _dense(name: str, value: object) -> Tensor:
    if hasattr(value, "as_tensor"):  # PyTorch Geometric's EdgeIndex
        value = value.as_tensor()
    try:
        # The copy makes any array writable and its strides positive, as PyTorch requires.
        tensor = value if isinstance(value, Tensor) else torch.from_numpy(numpy.array(value))
        return tensor.detach().cpu().to_dense()
    except (TypeError, ValueError, RuntimeError) as error:
        raise invalid(f"expected a tensor or an array of numbers ({error})", name) from None


def _is_integer(tensor: Tensor) -> bool:
    return not (tensor.is_floating_point() or tensor.is_complex() or tensor.dtype == torch.bool)


def _expect(name: str, tensor: Tensor, holds: bool, expected: str, remedy: str = "") -> None:
    if not holds:
        found = f"{str(tensor.dtype).removeprefix('torch.')} {list(tensor.shape)}"
        raise invalid(f"expected {expected}, found {found}" + (f"; {remedy}" if remedy else ""), name)
