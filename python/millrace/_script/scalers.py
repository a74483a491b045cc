"""Finds out whether the script scales its loss, which methods that delay or exchange steps cannot follow."""

import gc

import torch

from .. import _torch


def has_scaler() -> bool:
    """Whether a ``GradScaler`` has scaled a loss. It searches all objects, so ask once."""
    scalers = (each for each in gc.get_objects() if issubclass(type(each), torch.amp.GradScaler))
    return any(each.is_enabled() and _torch.has_scaled(each) for each in scalers)
