"""AccEPT: 8-bit activations and gradients in a pipeline on a slow link."""

from .harness import Context, Criterion, Experiment, Outcome
from .harness.studies import CHOSEN_AFTER, StudiedMethod, against_baseline


def run(context: Context) -> Outcome:
    ours = StudiedMethod(context, "distilgpt2", "AccEPT")
    return against_baseline(ours, "GPipe", "no compression", points=2, options="8 bits per value")


EXPERIMENT = Experiment(
    paper="AccEPT",
    claim="up to 3x as fast as earlier pipeline training on edge devices",
    kind="real",
    criterion=Criterion(
        "speed to the loss over no compression", paper=3, condition="accuracy within 2 points"
    ),
    differences="Both sides have the same stages, so this is the codec's gain alone; the paper's also comes "
    "from its latency predictor. The bit layout is our reconstruction.",
    run=run,
    chosen_after=CHOSEN_AFTER,
)
