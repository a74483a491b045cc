"""On handles, each operator of PyTorch's own tests gives the plain result, or raises."""

import itertools

import pytest
import torch
from hosting import cluster  # noqa: F401
from operator_sweep import UNINITIALIZED, chosen_samples, difference, op_db, tensors_in
from torch.utils import _pytree as pytree

from millrace._remote.handle import DTYPE_NAMES, View, bytes_of
from millrace._remote.results import OperatorInfo
from millrace._remote.storage import RemoteStorage, upload
from millrace._remote.tensor import RemoteTensor

IGNORE_OUT = ("linalg.matrix_rank",)  # PyTorch does, for any tensor subclass

pytestmark = pytest.mark.filterwarnings("ignore")


def copy_at(cluster, device, tensor):  # noqa: F811
    """Copies the whole storage, which `as_strided` reads. The script keeps no values of a handle."""
    if tensor.layout != torch.strided or tensor.dtype not in DTYPE_NAMES or not tensor.numel():
        return tensor.detach().clone().requires_grad_(tensor.requires_grad)
    view, values = View.of(tensor), bytes_of(tensor).clone()
    if device.link is None:
        return view.on(values).detach().requires_grad_(tensor.requires_grad)
    held = RemoteStorage(cluster, device, len(values))
    held.copy = values
    upload([held])
    return RemoteTensor.create(held, view).requires_grad_(tensor.requires_grad)


def differentiated(info, args, kwargs, place):
    outputs = info.op(*args, **kwargs)
    roots = [each for each in tensors_in(outputs) if each.requires_grad and each.layout == torch.strided]
    generator = torch.Generator().manual_seed(0)
    seeds = [place(torch.rand(each.shape, dtype=each.dtype, generator=generator)) for each in roots]
    torch.autograd.backward(roots, seeds)
    return outputs, [each.grad for each in tensors_in((args, kwargs))]


@torch.no_grad()
def overwritten(info, args, kwargs, place):
    """The arguments then show whether the results are views of them."""
    for each in tensors_in(info.op(*args, **kwargs)):
        each.zero_()


@torch.inference_mode()
def inferred(info, args, kwargs, place):
    """In this mode, composite operators reach the handles whole."""
    return info.op(*args, **kwargs)


@torch.no_grad()
def in_place(info, args, kwargs, place):
    return info.inplace_variant(*args, **kwargs) is args[0]


@torch.no_grad()
def into_out(info, args, kwargs, place):
    found = info.op(*pytree.tree_map_only(torch.Tensor, torch.clone, args), **kwargs)
    out = [place(torch.zeros(each.shape, dtype=each.dtype)) for each in tensors_in(found)]
    return info.op(*args, **kwargs, out=out[0] if torch.is_tensor(found) else tuple(out)), out


def outcome(cluster, devices, variant, info, arguments):  # noqa: F811
    """The results and the arguments' final values, or the exception. Tensors take turns at the devices."""
    turns = itertools.cycle(devices)

    def place(tensor):
        return copy_at(cluster, next(turns), tensor)

    def read(tensor):
        return (tensor.current() if isinstance(tensor, RemoteTensor) else tensor).detach().clone()

    torch.manual_seed(0)
    try:
        given = pytree.tree_map_only(torch.Tensor, place, arguments, is_leaf=lambda x: type(x) is torch.Size)
        found = pytree.tree_leaves((variant(info, *given, place), tensors_in(given)))
        return dict(enumerate(pytree.tree_map_only(torch.Tensor, read, found)))
    except Exception as error:
        return error


def test_operators(cluster, monkeypatch):  # noqa: F811
    draws, own = [], OperatorInfo.draws
    monkeypatch.setattr(OperatorInfo, "draws", lambda *args: draws.append(own(*args)) or draws[-1])
    script_device, first, second = cluster.devices
    verdicts = {"right": [], "raises": [], "wrong": []}
    for info in op_db:
        variants = [differentiated, overwritten, inferred, torch.inference_mode()(overwritten)] + [
            in_place
        ] * bool(info.inplace_variant)
        variants += [into_out] * (info.supports_out and info.name not in IGNORE_OUT)
        torch.manual_seed(0)
        for (_, arguments), variant in itertools.product(chosen_samples(info.full_name, 1), variants):
            if isinstance(expected := outcome(cluster, [script_device], variant, info, arguments), Exception):
                continue
            for devices in ([first], [first, script_device, second], [script_device, first]):
                draws.clear()
                actual = outcome(cluster, devices, variant, info, arguments)
                has_values = not any(draws) and not info.name.startswith(UNINITIALIZED)
                verdict, detail = difference(actual, expected, has_values) or ("right", "")
                verdicts[verdict].append(
                    f"{info.full_name}, {variant.__name__}, {len(devices)}: {detail!r:.260}"
                )
        assert cluster.live_devices == cluster.devices, info.full_name
    assert not verdicts["wrong"]
    assert 200 * len(verdicts["raises"]) < len(verdicts["right"]), verdicts["raises"]
