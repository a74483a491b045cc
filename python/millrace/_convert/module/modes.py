"""Lets Millrace compute in the midst of the script's code, whatever modes that has entered."""

import contextlib
from collections.abc import Iterator

import torch

from ... import _torch
from . import autocast


@contextlib.contextmanager
def plain_operators() -> Iterator[None]:
    """Suspends the modes of whatever code reads a value."""
    with (
        _torch.disable_current_modes(),
        _torch.DisableTorchFunction(),
        _torch.DisableFuncTorch(),
        torch.inference_mode(False),
        torch.no_grad(),
        autocast.disabled(),
    ):
        yield
