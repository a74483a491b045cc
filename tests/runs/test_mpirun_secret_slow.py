"""Open MPI 4's mpirun supplies the secret of a job on Gloo."""

import socket
import subprocess

from runs import MILLRACE, TWO_STAGES, train_command


def mpirun(*wrappers):
    """One process per wrapper, which holds arguments of `env`."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = ["MASTER_ADDR=127.0.0.1", f"MASTER_PORT={probe.getsockname()[1]}"]
    program = [MILLRACE, *train_command(*TWO_STAGES, "--backend", "gloo")]
    command = ["mpirun", "--allow-run-as-root", "--oversubscribe", "--bind-to", "none"]
    for wrapper in wrappers:
        command += ["-n", "1", "env", *wrapper, *address, *program, ":"]
    return subprocess.run(command[:-1], capture_output=True, text=True, timeout=180)


def test_joining_needs_the_key_of_the_job():
    without_key = ["-u", "OMPI_MCA_orte_precondition_transports"]
    done = mpirun([], [])
    assert done.returncode == 0 and "anybody can join" not in done.stderr, done.stderr
    done = mpirun([], without_key)
    assert done.returncode != 0 and "another secret" in done.stderr, done.stderr
    done = mpirun(without_key, without_key)
    assert done.returncode == 0 and "mpirun -x MILLRACE_SECRET" in done.stderr, done.stderr
