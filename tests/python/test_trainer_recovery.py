"""A Trainer that loses a process ends with the weights of an unbroken PyTorch loop."""

import pytest
import torch
from recovering import EPOCHS, SAMPLES, STEPS, TEST_BATCH, Experiment, Faults, Loop
from training import TWO_STAGES, assert_same_weights

import millrace
from millrace._training.recovery import step_log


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


@pytest.mark.parametrize(
    ("keys", "step", "recovery"),
    [
        ({"max_restarts": 1}, 10, ("restart", 8, 2)),
        ({"max_restarts": 1, "min_workers": 1}, 7, ("restart", 4, 1)),  # an evaluation meets the loss
        ({"chain_replication_steps": 6}, 10, ("regroup", 6, 1)),
    ],
)
def test_a_loop_of_steps_does_not_notice_a_loss(keys, step, recovery):
    loop, expected, observer = Loop(), Loop(), Faults()
    faults = Faults(steps=[step])
    with loop.trainer(observer, parallel=TWO_STAGES | keys, processes=2) as trainer:
        loop.fit(trainer, faults.after_step)
    assert observer.recoveries == [recovery]
    assert_same_weights(loop.model, expected.in_pytorch())
    assert loop.losses == pytest.approx(expected.losses, abs=1e-8)
    assert not faults.processes()


def test_the_log_of_steps_is_bounded(monkeypatch):
    monkeypatch.setattr(step_log, "MAX_BYTES", 700)  # a batch has 240
    loop, faults, lengths = Loop(), Faults(steps=[17]), []
    parallel = TWO_STAGES | {"global_replication_steps": 1000}
    with loop.trainer(faults, parallel=parallel, processes=2, run_dir=None) as trainer:
        loop.fit(trainer, lambda step: lengths.append(len(trainer._run.engine.log.steps)))
    assert max(lengths) <= 4 and len(faults.recoveries) == 1
    assert trainer.run_dir is None
    assert_same_weights(loop.model, Loop().in_pytorch())


def test_restarts_need_something_that_makes_them(monkeypatch):
    with pytest.raises(millrace.Error, match="cannot start your script again"):
        Experiment().trainer(parallel={"max_restarts": 2})
    monkeypatch.setenv("TORCHELASTIC_MAX_RESTARTS", "0")
    with pytest.warns(UserWarning, match="--max-restarts 2"):
        Experiment().trainer(parallel={"max_restarts": 2}).close()


def test_a_loop_that_a_launcher_restarts_is_told_its_duties(monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_MAX_RESTARTS", "1")
    parallel = TWO_STAGES | {"max_restarts": 1}
    for options, duty in (({"train": {}}, "checkpoint_every_steps"), ({}, "global_step")):
        with pytest.warns(UserWarning, match=duty), Loop().trainer(parallel=parallel, **options) as trainer:
            trainer.step(TEST_BATCH)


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
