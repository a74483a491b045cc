"""200 kills, with freezes and stop signals in between. CHAOS_SEED selects other moments."""

import os
import random

import chaos
import pytest

SEED = int(os.environ.get("CHAOS_SEED", "19"))
MIXED = ["kill"] * 10 + ["freeze", "signal"]


@pytest.mark.parametrize(
    ("parallel", "processes", "kills", "kinds"),
    [
        pytest.param(chaos.PIPELINE, 3, 110, MIXED, id="1f1b"),
        pytest.param(chaos.PIPELINE, 1, 20, MIXED, id="1f1b-one-process"),
        pytest.param(chaos.DATA_PARALLEL, 2, 40, MIXED, id="bsp"),
        # No signals: they save at other steps than the unbroken run does.
        pytest.param(chaos.DECENTRALIZED, 2, 30, ["kill"] * 10 + ["freeze"], id="decentralized"),
    ],
)
def test_every_run_ends_with_the_bits_of_the_unbroken_run(parallel, processes, kills, kinds, capsys):
    choices = random.Random(SEED)
    runs = chaos.Chaos(parallel, processes, SEED)
    while runs.kills < kills:
        moments = [*choices.choices(["startup", "training"], weights=[1, 3], k=8), "training", "end"]
        faults = [(choices.choice(kinds), moment) for moment in moments]
        assert runs.check(faults)
    with capsys.disabled():
        print(f"\n{runs.summary()}")
