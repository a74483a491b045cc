"""More ways for a Trainer to lose processes, its own and a launcher's."""

import json
import os
import secrets
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import recovering
import torch
from recovering import STEPS, TEST_BATCH, Experiment, Faults, Loop, RestartedLoop, await_file
from training import DATA_PARALLEL, TWO_STAGES, assert_same_weights, mlp, points

import millrace

TORCHRUN = ["-m", "torch.distributed.run", "--local-addr=127.0.0.1", "--max-restarts=3"]


@pytest.mark.parametrize("optimizer", [torch.optim.AdamW, torch.optim.Adamax])  # Adamax steps in Python
@pytest.mark.parametrize(
    ("keys", "recoveries"),
    [
        ({"max_restarts": 2}, [("restart", 0, 3), ("restart", 12, 3)]),
        ({"max_restarts": 2, "min_workers": 2}, [("restart", 0, 2), ("restart", 12, 3)]),
        ({"global_replication_steps": 5}, [("regroup", 0, 2), ("regroup", 10, 1)]),
    ],
)
def test_a_live_model_survives_losses_at_the_start_and_in_an_evaluation(optimizer, keys, recoveries):
    experiment, faults = Experiment(optimizer), Faults(steps=[2], evaluations=[14])
    parallel = {"plan": "data-parallel"} | keys
    with experiment.trainer(faults, parallel=parallel, processes=3, live=True) as trainer:
        experiment.fit(trainer)
    assert faults.recoveries == recoveries
    assert_same_weights(experiment.model, Experiment(optimizer).in_pytorch())


@pytest.mark.parametrize("key", ["max_restarts", "chain_replication_steps"])
def test_a_frozen_process_is_ended(key):
    experiment, faults = Experiment(), Faults(steps=[10], number=signal.SIGSTOP)
    with experiment.trainer(faults, parallel=TWO_STAGES | {key: 3, "timeout_s": 5}, processes=2) as trainer:
        experiment.fit(trainer)
    assert faults.recoveries and not faults.processes()
    assert_same_weights(experiment.model, Experiment().in_pytorch())


def test_a_process_that_is_lost_between_calls_is_replaced():
    experiment, faults = Experiment(), Faults()
    with experiment.trainer(faults, parallel=DATA_PARALLEL | {"max_restarts": 2}, processes=2) as trainer:
        experiment.fit(trainer, 1)
        before = trainer.evaluate([TEST_BATCH])
        faults.strike()
        assert trainer.evaluate([TEST_BATCH]) == before
        experiment.fit(trainer, 1)
        faults.strike()
        experiment.fit(trainer, 1)
    assert_same_weights(experiment.model, Experiment().in_pytorch())


def test_a_loss_after_the_last_restart_fails():
    experiment, faults = Experiment(), Faults(steps=[2, 10])
    with (
        pytest.warns(UserWarning, match="the run failed"),
        pytest.raises(millrace.Error, match="no restart is left"),
        experiment.trainer(faults, parallel=TWO_STAGES | {"max_restarts": 1}, processes=2) as trainer,
    ):
        experiment.fit(trainer)
    assert not faults.processes()


@pytest.mark.parametrize(
    ("optimizer", "keys", "workers"),
    [
        (torch.optim.AdamW, {"max_restarts": 2, "min_workers": 2}, [2, 3]),
        (torch.optim.Adamax, {"global_replication_steps": 5}, [2, 1]),
    ],
)
def test_a_live_loop_runs_each_callback_once(optimizer, keys, workers):
    loop, expected, faults = Loop(optimizer), Loop(optimizer), Faults(steps=[3], evaluations=[14])
    parallel = {"plan": "data-parallel"} | keys
    with loop.trainer(loop.shrink, faults, parallel=parallel, processes=3, live=True) as trainer:
        loop.fit(trainer)
    assert [each[2] for each in faults.recoveries] == workers
    assert_same_weights(loop.model, expected.in_pytorch(expected.shrink))


def test_a_loop_survives_losses_in_its_optimizer_and_after_a_callback_has_saved():
    def save(event):
        if event.step == 10:
            trainer.save_checkpoint()
            faults.strike()
            trainer.state_dict()

    loop, expected, faults = Loop(), Loop(), Faults(steps=[2])
    loop.optimizer.register_step_post_hook(lambda *_: faults.after_step(loop.decay.seen))
    with (
        pytest.warns(UserWarning, match="a callback, which has not finished"),
        loop.trainer(save, parallel={"max_restarts": 2, "min_workers": 1}, processes=3) as trainer,
    ):
        loop.fit(trainer)
    assert_same_weights(loop.model, expected.in_pytorch())
    assert loop.losses == pytest.approx(expected.losses, abs=1e-8)


def test_a_loop_between_fits_ends_a_frozen_process():
    def train(strike, **options):
        loop = Loop()
        with loop.trainer(run_dir=None, **options) as trainer:
            trainer.fit(loop.loader)
            trainer.step(next(iter(loop.loader)))
            strike()
            trainer.step(points(50_000))  # more than a socket holds
            strike()
            trainer.fit(loop.loader)
        return loop.model

    parallel = {"max_restarts": 2, "min_workers": 1, "timeout_s": 3}
    model = train(Faults(number=signal.SIGSTOP).strike, parallel=parallel, processes=3)
    assert_same_weights(model, train(lambda: None, parallel=TWO_STAGES))


def test_a_replay_repeats_dropout_and_batch_norm():
    def train(faults):
        loop = Loop()
        loop.model.extend([torch.nn.BatchNorm1d(3, affine=False).double(), torch.nn.Dropout()])
        parallel = TWO_STAGES | {"max_restarts": 1, "microbatches": 1}
        with loop.trainer(parallel=parallel, processes=2, run_dir=None) as trainer:
            loop.fit(trainer, faults.after_step)
        return loop.model

    assert_same_weights(train(Faults(steps=[11])), train(Faults()))


def test_a_replay_that_differs_warns():
    loop, faults = Loop(), Faults(steps=[20])
    parallel = DATA_PARALLEL | {"chain_replication_steps": 100, "rule": "easgd"}
    with (
        pytest.warns(UserWarning, match="differs from an unbroken one"),
        loop.trainer(parallel=parallel, processes=2) as trainer,
    ):
        loop.fit(trainer, faults.after_step)


def test_a_loop_is_told_what_cannot_be_repeated():
    loop, faults = Loop(), Faults()
    loop.model[0].requires_grad_(False)
    trainer = loop.trainer(parallel={"plan": "data-parallel", "global_replication_steps": 5}, processes=3)
    trainer.step(TEST_BATCH)
    trainer.evaluate([TEST_BATCH])
    faults.strike()
    with pytest.raises(millrace.Error, match="cannot read a generator"):
        trainer.evaluate(iter([TEST_BATCH]))
    trainer.step(TEST_BATCH)
    faults.strike()
    loop.model[0].bias.add_(1)
    with pytest.raises(millrace.Error, match=r"the frozen tensor 0\.bias changed"):
        trainer.step(TEST_BATCH)
    with pytest.warns(UserWarning, match="the run failed"):
        trainer.close()


def test_a_loop_with_a_closure_warns_that_it_cannot_recover():
    loop, expected = Loop(torch.optim.LBFGS), Loop(torch.optim.LBFGS)

    def closure():
        expected.optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(expected.model(TEST_BATCH[0]), TEST_BATCH[1])
        loss.backward()
        return loss

    expected.optimizer.step(closure)
    with (
        pytest.warns(UserWarning, match="max_restarts does not cover .* evaluates the loss again"),
        loop.trainer(parallel=TWO_STAGES | {"max_restarts": 1}, processes=2) as trainer,
    ):
        trainer.step(TEST_BATCH)
    assert_same_weights(loop.model, expected.model)


@pytest.fixture
def start():
    """Starts recovering.py. All processes append their output to the file `log`."""
    started = []

    def start_script(launcher, fault, parallel, **variables):
        command = [sys.executable, *launcher, recovering.__file__, fault, json.dumps(parallel)]
        environment = os.environ | {name: str(value) for name, value in variables.items()}
        with Path("log").open("a") as log:
            started.append(subprocess.Popen(command, env=environment, stdout=log, stderr=log))
        return started[-1]

    yield start_script
    for process in started:
        process.terminate()
        process.wait(120)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def assert_ends_unbroken(process, rank, experiment=Experiment):
    assert process.wait(300) == 0, Path("log").read_text()
    model = mlp()
    model.load_state_dict(torch.load(f"{rank}.pt"))
    assert_same_weights(model, experiment().in_pytorch())


@pytest.mark.parametrize(
    ("keys", "has_secret"),
    [({"chain_replication_steps": 6}, True), ({"max_restarts": 1, "min_workers": 2}, False)],
)
def test_survivors_that_were_started_by_hand_continue(start, keys, has_secret):
    secret = secrets.token_hex()
    world = {"WORLD_SIZE": 3, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port()}
    world["MILLRACE_SECRET"] = secret if has_secret else ""
    processes = [start([], "kill_process_1", keys, RANK=rank, **world) for rank in range(3)]
    for rank in (0, 2):
        assert_ends_unbroken(processes[rank], rank)
    assert processes[1].wait(60) == -signal.SIGKILL
    assert ("anybody can join" in Path("log").read_text()) != has_secret
    assert not any(secret.encode() in file.read_bytes() for file in Path().rglob("*") if file.is_file())


def test_a_script_that_torchrun_starts_again_resumes(start):
    launcher = [*TORCHRUN, "--standalone", "--nproc-per-node=2"]
    assert_ends_unbroken(start(launcher, "kill_process_1", {"max_restarts": 3}), 1)
    assert "resumed from" in Path("log").read_text()
    assert "anybody can join" not in Path("log").read_text()


@pytest.mark.parametrize("keys", [{"chain_replication_steps": 6}, {"max_restarts": 1, "min_workers": 2}])
def test_the_loops_of_survivors_continue(start, keys, monkeypatch):
    world = {"WORLD_SIZE": 3, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port(), "EXPERIMENT": "Loop"}
    processes = [start([], "kill_process_1", keys, RANK=rank, **world) for rank in range(3)]
    monkeypatch.setenv("RANK", "0")  # the twin draws as under a launcher
    for rank in (0, 2):
        assert_ends_unbroken(processes[rank], rank, Loop)
    assert processes[1].wait(60) == -signal.SIGKILL


def test_a_loop_over_shards_warns_that_it_cannot_recover(start):
    launcher = [*TORCHRUN, "--standalone", "--nproc-per-node=2"]
    parallel = DATA_PARALLEL | {"chain_replication_steps": 6}
    assert_ends_unbroken(start(launcher, "no_fault", parallel, EXPERIMENT="ShardedLoop"), 1, RestartedLoop)
    assert "chain_replication_steps does not cover step() here" in Path("log").read_text()


def test_a_loop_that_torchrun_starts_again_resumes(start):
    launcher = [*TORCHRUN, "--standalone", "--nproc-per-node=2"]
    process = start(launcher, "kill_process_1", {"max_restarts": 3}, EXPERIMENT="RestartedLoop")
    assert_ends_unbroken(process, 1, RestartedLoop)
    assert "after step 8" in " ".join(Path("log").read_text().split())


def test_torchrun_adds_and_removes_a_host(start, monkeypatch):
    # With a shared store, torchrun itself hangs when a host joins, whatever program it runs.
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    launcher = [*TORCHRUN, "--nnodes=1:2", "--rdzv-backend=c10d", "--rdzv-conf=last_call_timeout=5"]
    launcher += ["--rdzv-id=elastic", f"--rdzv-endpoint=127.0.0.1:{free_port()}"]
    arguments, secret = (launcher, "await_other_hosts", {"max_restarts": 3}), secrets.token_hex()
    first = start(*arguments, MILLRACE_SECRET=secret)
    await_file("waiting1")
    second = start(*arguments, MILLRACE_SECRET=secret)
    await_file("waiting2")
    second.terminate()
    second.wait(120)
    Path("left").touch()
    assert_ends_unbroken(first, 0)
    spans = [(1, range(1, 7)), (2, range(5, 14)), (1, range(13, STEPS + 1))]
    expected = [f"{hosts} {step}" for hosts, steps in spans for step in steps]
    assert Path("steps").read_text().splitlines() == expected


def test_the_benchmark_reports_every_method():
    command = [sys.executable, Path(__file__).parents[2] / "bench/recovery.py", "--repeats=1", "--width=64"]
    lines = subprocess.check_output(command, text=True, timeout=600).splitlines()
    assert [line.split()[0] for line in lines[1:]] == ["restart", "min_workers", "replication"]
