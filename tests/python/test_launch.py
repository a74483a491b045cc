"""`millrace train` under signals, a closing terminal, other launchers' variables and system limits."""

import contextlib
import fcntl
import os
import resource
import signal
import socket
import subprocess
import termios
import time
from pathlib import Path

import chaos
import pytest

TRAIN = [os.environ["MILLRACE"], "train", "run.toml", "--run-dir", "run"]
ENDLESS = ["--set", "train.epochs=1000000"]
RESTARTS = ["--set", "parallel.max_restarts=1"]


@pytest.fixture(autouse=True)
def config(in_empty_folder):
    chaos.write_config(chaos.DATA_PARALLEL)


def assert_saved_at_its_last_step():
    [done] = chaos.events("run", "done")
    assert done["interrupted"]
    assert chaos.latest_checkpoint("run").name == f"step-{done['steps']:08}"


def await_checkpoint(child, after=""):
    deadline = time.monotonic() + chaos.DEADLINE_S
    latest = Path("run/checkpoints/latest")
    while not latest.exists() or latest.read_text() <= after:
        assert child.poll() is None and time.monotonic() < deadline
        time.sleep(0.01)
    return latest.read_text()


def local_rendezvous():
    with socket.create_server(("127.0.0.1", 0)) as free:
        return {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}


@pytest.mark.parametrize(
    ("options", "numbers"),
    [(["--processes", 2], [signal.SIGUSR1]), (RESTARTS, [signal.SIGTERM]), ([], [signal.SIGHUP] * 2)],
)
def test_a_signal_to_every_process_of_the_job_saves(options, numbers):
    with chaos.Run("--run-dir", "run", *ENDLESS, *options) as run:
        assert run.read_until(lambda: run.step > 0), run.tail()
        for pid in [*run.processes(), run.launcher.pid]:
            for number in numbers:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
        assert run.finish() == 143, run.tail()
    assert run.restarts == 0
    assert_saved_at_its_last_step()


@pytest.mark.parametrize(("hangup", "processes"), [(signal.SIG_DFL, "2"), (signal.SIG_IGN, "1")])
def test_a_closing_terminal_saves_or_under_nohup_continues(hangup, processes):
    def own_terminal():
        chaos.default_signals()
        signal.signal(signal.SIGHUP, hangup)
        fcntl.ioctl(1, termios.TIOCSCTTY, 0)

    window, terminal = os.openpty()
    command = [*TRAIN, *ENDLESS, "--verbose", "--processes", processes]
    with subprocess.Popen(
        command, stdout=terminal, stderr=terminal, start_new_session=True, preexec_fn=own_terminal
    ) as child:
        try:
            os.close(terminal)
            shown = b""
            while b"checkpoint at step" not in shown:
                shown += os.read(window, 4096)
            os.close(window)
            if hangup == signal.SIG_IGN:
                latest = ""
                for _ in range(3):  # each one is followed by a line for the terminal
                    latest = await_checkpoint(child, latest)
                child.terminate()
            assert child.wait(chaos.DEADLINE_S) == 143
        finally:
            child.kill()
    assert_saved_at_its_last_step()


def test_processes_of_mpich_train_together_and_point_to_its_restarts():
    world = os.environ | local_rendezvous() | {"PMI_SIZE": "2"}
    children = [
        subprocess.Popen(
            [*TRAIN, *RESTARTS, "--set", "train.max_steps=3"],
            env=world | {"PMI_RANK": rank, "MPI_LOCALRANKID": rank},
            stdout=subprocess.PIPE,
            text=True,
        )
        for rank in "01"
    ]
    try:
        outputs = [child.communicate(timeout=chaos.DEADLINE_S)[0] for child in children]
    finally:
        for child in children:
            child.kill()
    assert [child.returncode for child in children] == [0, 0]
    assert [event["step"] for event in chaos.events("run", "step")] == [1, 2, 3]
    assert [output.count("--resume auto --run-dir") for output in outputs] == [1, 0]


def test_waiting_in_the_shell_of_srun_names_the_variables_and_how_to_run_alone():
    shell = {"SLURM_PROCID": "0", "SLURM_NTASKS": "2", "SLURM_JOB_ID": "7"}
    result = subprocess.run(
        [*TRAIN, "--set", "parallel.timeout_s=1"],
        env=os.environ | local_rendezvous() | shell,
        capture_output=True,
        text=True,
        timeout=chaos.DEADLINE_S,
    )
    assert result.returncode == 1
    assert "SLURM_PROCID=0 and SLURM_NTASKS=2" in result.stderr
    assert "`env -u SLURM_PROCID -u SLURM_NTASKS`" in result.stderr


def test_more_workers_than_the_system_has_threads_for_name_the_limit():
    def limit():
        resource.setrlimit(resource.RLIMIT_AS, (3 << 30, 3 << 30))
        resource.setrlimit(resource.RLIMIT_STACK, (8 << 20, 8 << 20))

    result = subprocess.run(
        [*TRAIN, "-n", "1000", "--dry-run", "--set", "parallel.cluster=auto"],
        preexec_fn=limit,
        capture_output=True,
        text=True,
        timeout=chaos.DEADLINE_S,
    )
    assert result.returncode == 2
    [line] = result.stderr.splitlines()
    assert "1000 workers in one process" in line
    assert "ulimit -v" in line
