"""The collate functions with which a process can make its own rows of a batch.

Any other may mix samples, draw random numbers or keep a state. So may a subclass of these.
"""

from typing import Any

from torch.utils.data import default_collate

from .columns import collate

_STACKING = ("default_data_collator", "torch_default_data_collator", "DefaultDataCollator")


def stacks_samples(function: Any) -> bool:
    """Whether each row depends only on its own sample."""
    return function is collate or function is default_collate or _transformers_name(function) in _STACKING


def _transformers_name(function: Any) -> str:
    definition = function if hasattr(function, "__name__") else type(function)
    is_theirs = getattr(definition, "__module__", "") == "transformers.data.data_collator"
    return str(definition.__name__) if is_theirs else ""
