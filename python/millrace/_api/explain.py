"""``millrace.explain``, for parallelized modules and for trainers."""

import torch

from .._convert.module.state import check_module
from .._errors import invalid
from .._parallel import Explanation
from .._parallel.routing.attachment import attachment_of
from .._training.run import run_of
from .trainer import Trainer


def explain(model: torch.nn.Module | Trainer) -> Explanation:
    """The plan, and where the calls have run so far.

    Args:
        model: A parallelized module or one that wraps it; or a ``Trainer``, or its model.
    """
    if isinstance(model, Trainer):
        return model._run.explanation()
    check_module(model)
    attachment = next(filter(None, map(attachment_of, model.modules())), None)
    if (run := run_of(model)) and not (run.closed and attachment):
        return run.explanation()
    if attachment is None:
        raise invalid("this module is not parallelized; call millrace.parallelize(model) first")
    return attachment.report.explanation()
