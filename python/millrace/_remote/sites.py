"""Chooses where an operator runs. Any site gives the same result, so this only saves transfers."""

import weakref
from collections import Counter
from collections.abc import Sequence

import torch
from torch import Tensor

from .. import _torch
from .fleet import Fleet, Site
from .handle import Handle, site_of

COMPARABLE = 8  # the ratio of bytes within which operands count as equally large

# The memory of weights that stay with the script and are copied to a worker, with that worker's site.
copied_weights = weakref.WeakKeyDictionary[torch.UntypedStorage, Site]()


def size_of(tensor: Tensor) -> int:
    return tensor.numel() * tensor.element_size()


def is_parameter_or_view(tensor: Tensor) -> bool:
    return any(isinstance(each, torch.nn.Parameter) for each in (tensor, _torch.view_base(tensor)))


def _site_of_weight(tensor: Tensor, fleet: Fleet) -> Site | None:
    """Returns the site of a weight's layer. None unless the tensor is a weight, or was made like one."""
    if isinstance(tensor, Handle):
        is_weight = tensor.held.is_weight or tensor.held.leader is not None
    elif (site := copied_weights.get(tensor.untyped_storage())) and not site.is_lost and site in fleet.sites:
        return site
    else:
        is_weight = is_parameter_or_view(tensor)
    return site_of(tensor, fleet) if is_weight else None


def choose_site(fleet: Fleet, tensors: Sequence[Tensor], written: Sequence[Tensor]) -> Site:
    """Returns the site of a written operand, else that of a weight, else where most of the bytes are.

    Of sites with about as many bytes it prefers that of the latest weight, so that a residual connection
    follows the activations to the next host.
    """
    if written:
        return site_of(max(written, key=size_of), fleet)
    if weights := [(size_of(each), site) for each in tensors if (site := _site_of_weight(each, fleet))]:
        _, fleet.current = max(weights, key=lambda weight: weight[0])
        return fleet.current
    sizes = Counter[Site]()
    for tensor in tensors:
        sizes[site_of(tensor, fleet)] += size_of(tensor)
    if len(sizes) == 1:
        return next(iter(sizes))
    if all(tensor.numel() == 1 for tensor in tensors):  # such as the norms of gradients
        return fleet.home
    most = max(sizes.values())
    close = [each for each, size in sizes.most_common() if COMPARABLE * size >= most]
    if fleet.current in close:
        return fleet.current
    return next((each for each in close if each is not fleet.home), fleet.home)
