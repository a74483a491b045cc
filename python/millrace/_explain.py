"""``millrace.explain``, for parallelized modules and for trainers."""

import torch

from . import _parallel
from ._parallel import Explanation
from ._parallel.attachment import attachment_of
from ._trainer import Trainer
from ._training.run import run_of


def explain(model: torch.nn.Module | Trainer) -> Explanation:
    """The plan, and where the calls have run so far.

    Args:
        model: A parallelized module or one that wraps it; or a ``Trainer``, or its model.
    """
    if isinstance(model, Trainer):
        return model._run.explanation()
    if (run := run_of(model)) and not (run.closed and any(map(attachment_of, model.modules()))):
        return run.explanation()
    return _parallel.explain(model)
