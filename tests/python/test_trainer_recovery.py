"""A Trainer that loses a process ends with the weights of an unbroken PyTorch loop."""

import pytest
import torch
from recovering import EPOCHS, SAMPLES, STEPS, Experiment, Faults
from training import TWO_STAGES, assert_same_weights

import millrace


@pytest.mark.parametrize(
    ("keys", "recovery"),
    [
        ({"max_restarts": 1}, ("restart", 8, 2)),
        ({"max_restarts": 1, "min_workers": 1}, ("restart", 8, 1)),
        ({"chain_replication_steps": 6}, ("regroup", 6, 1)),
    ],
)
def test_data_schedulers_and_callbacks_go_back_with_the_weights(keys, recovery):
    experiment, faults = Experiment(), Faults(steps=[10])
    with experiment.trainer(faults, parallel=TWO_STAGES | keys, processes=2) as trainer:
        with pytest.raises(millrace.Error, match="a generator cannot go back"):
            trainer.fit(iter(list(Experiment().loader)), Experiment().loader)
        done = experiment.fit(trainer)
    assert faults.recoveries == [recovery]
    assert (done.steps, done.samples) == (STEPS, EPOCHS * SAMPLES)
    assert_same_weights(experiment.model, Experiment().in_pytorch())
    assert not faults.processes()


def test_restarts_need_something_that_makes_them(monkeypatch):
    with pytest.raises(millrace.Error, match="cannot start your script again"):
        Experiment().trainer(parallel={"max_restarts": 2})
    monkeypatch.setenv("TORCHELASTIC_MAX_RESTARTS", "0")
    with pytest.warns(UserWarning, match="--max-restarts 2"):
        Experiment().trainer(parallel={"max_restarts": 2}).close()


class Counter:
    def __init__(self, elements):
        self.counts = torch.zeros(elements)

    def on_step(self, event):
        self.counts += 1

    def state_dict(self):
        return {"counts": self.counts}

    def load_state_dict(self, state):
        self.counts = state["counts"]


def test_checkpoints_hold_small_and_large_states_of_callbacks():
    for epochs in (1, EPOCHS):
        experiment, counters = Experiment(), [Counter(1), Counter(100_000)]
        with experiment.trainer(*counters, parallel=TWO_STAGES, resume="auto") as trainer:
            experiment.fit(trainer, epochs)
    assert [each.counts.unique().item() for each in counters] == [STEPS, STEPS]
    assert_same_weights(experiment.model, Experiment().in_pytorch())
