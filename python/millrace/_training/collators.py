"""The collate functions with which a process can make its own rows of a batch.

Any other may mix samples, draw random numbers or keep a state. So may a subclass of these.
"""

from typing import Any

from torch.utils.data import default_collate

from .columns import collate

_STACKING = ("default_data_collator", "torch_default_data_collator", "DefaultDataCollator")
_PADDING = (
    "DataCollatorWithPadding",
    "DataCollatorForTokenClassification",
    "DataCollatorForSeq2Seq",
    "DataCollatorForLanguageModeling",
)


def stacks_samples(function: Any) -> bool:
    """Whether each row depends only on its own sample."""
    return function is collate or function is default_collate or _transformers_name(function) in _STACKING


def pads_tokens(function: Any) -> bool:
    """Whether each row depends only on its own tokens and on the lengths of the others."""
    return (
        _transformers_name(function) in _PADDING
        and hasattr(function.tokenizer, "pad_token_id")  # it may also be an audio feature extractor
        and not getattr(function, "mlm", False)
    )


def _transformers_name(function: Any) -> str:
    definition = function if hasattr(function, "__name__") else type(function)
    is_theirs = getattr(definition, "__module__", "") == "transformers.data.data_collator"
    return str(definition.__name__) if is_theirs else ""
