"""A run that is stopped between an epoch's parts, or by a signal to its whole process group."""

import os
import shutil
import signal
import time

import pytest
from safetensors.torch import save_file
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset
from trainer_scripts import BATCHES, callback, trainer_of
from training import assert_same_weights, mlp, on_meta, points, sgd, train_eagerly

import millrace
from millrace._reports.events import Listener


@pytest.mark.parametrize("has_test_data", [False, True])
def test_on_epoch_runs_once_for_an_epoch_whose_evaluation_failed(has_test_data):
    epochs, wrong = [], [(BATCHES[0][0], BATCHES[0][1] + 5)]
    with trainer_of(
        mlp(), callbacks=[callback(on_epoch=lambda event: epochs.append(event.epoch))]
    ) as trainer:
        with pytest.raises(millrace.Error):
            trainer.fit(BATCHES, wrong, epochs=2)
        trainer.fit(BATCHES, BATCHES if has_test_data else None, epochs=2)
        trainer.fit(BATCHES)
    assert epochs == [1, 2, 3]


@pytest.mark.parametrize("killed_in", [2, 3])
def test_a_run_that_is_killed_before_an_evaluation_resumes_exactly(killed_in):
    def fit(run_dir, **methods):
        model, data, epochs = mlp(), TensorDataset(*points(24)), []
        callbacks = [callback(on_epoch=lambda event: epochs.append(event.epoch), **methods)]
        with trainer_of(model, run_dir=run_dir, resume="auto", callbacks=callbacks) as trainer:
            trainer.fit(DataLoader(data, 8, shuffle=True), DataLoader(data, 8), epochs=3)
        return model, epochs

    def keep_as_if_killed(event):
        if event.step == 3 * killed_in:
            shutil.copytree("unbroken", "killed")

    expected, _ = fit("unbroken", on_checkpoint=keep_as_if_killed)
    model, epochs = fit("killed")
    assert_same_weights(model, expected, 0)
    assert epochs == list(range(killed_in, 4))


def test_resuming_with_persistent_loader_workers_warns():
    def fit(epochs):
        loader = DataLoader(TensorDataset(*points(8)), 4, num_workers=1, persistent_workers=True)
        with trainer_of(mlp(), run_dir="run", resume="auto") as trainer:
            trainer.fit(loader, epochs=epochs)

    fit(1)
    with pytest.warns(match="persistent loader workers"):
        fit(2)


def test_a_head_on_the_cpu_gets_its_training_beside_a_base_in_files():
    save_file(mlp()[:4].state_dict(), "base.safetensors")
    model, expected = on_meta(mlp), mlp()
    model[4] = mlp()[4]
    for each in (model, expected):
        each[:4].requires_grad_(False)
    with trainer_of(model, weights="base.safetensors") as trainer:
        trainer.step(BATCHES[0])
    train_eagerly(expected, sgd(expected), F.cross_entropy, BATCHES[:1])
    assert_same_weights(model[4], expected[4])


@pytest.fixture
def dead_loader_worker():
    """Installs a SIGCHLD handler that raises, as PyTorch's does."""

    def handler(number, frame):
        raise RuntimeError("DataLoader worker is killed by signal")

    before = signal.signal(signal.SIGCHLD, handler)
    yield
    assert signal.signal(signal.SIGCHLD, before) is handler


@pytest.mark.parametrize("order", [(signal.SIGTERM, signal.SIGCHLD), (signal.SIGCHLD, signal.SIGTERM)])
def test_a_stop_signal_wins_over_the_death_of_loader_workers(dead_loader_worker, order):
    listener, saved = Listener(), []
    with pytest.raises(SystemExit) as raised, listener.native_call():
        with listener.keeping_errors(may_hang=True):
            signal.raise_signal(order[0])
        signal.raise_signal(order[1])
        saved.append(True)
        raise RuntimeError("a later failure of the loader")
    assert raised.value.code == 143 and saved


def test_fit_saves_and_exits_when_its_loader_workers_get_the_signal_too():
    loader = DataLoader(TensorDataset(*points(64)), 2, num_workers=1, persistent_workers=True)

    def signal_all(event):
        if event.step == 2:
            (worker,) = loader._iterator._workers
            # Killed while it prefetches, it would leave a lock or half a message that PyTorch waits for.
            time.sleep(1)
            signal.raise_signal(signal.SIGTERM)
            os.kill(worker.pid, signal.SIGKILL)
            worker.join(60)

    with trainer_of(mlp(), run_dir="run", callbacks=[signal_all]) as trainer:
        with pytest.raises(SystemExit, match="143"):
            trainer.fit(loader)
        assert (trainer.run_dir / f"checkpoints/step-{trainer.global_step:08}").is_dir()
