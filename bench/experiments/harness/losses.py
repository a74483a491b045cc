"""The training loss of a run, as a moving average."""

import math
from statistics import fmean

from .context import Training

WINDOW_STEPS = 20


def smoothed_losses(run: Training) -> list[float]:
    """After each step."""
    losses = [step["loss"] for step in run.events("step")]
    return [fmean(losses[max(0, end - WINDOW_STEPS) : end]) for end in range(1, len(losses) + 1)]


def steps_to_loss(run: Training, target: float) -> float:
    """Infinite if the run never reaches it."""
    return next((step for step, loss in enumerate(smoothed_losses(run), 1) if loss <= target), math.inf)
