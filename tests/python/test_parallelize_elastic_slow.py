"""`parallelize` under two agents of torchrun, after a restart that only one of them has counted."""

import contextlib
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import torch

import millrace

DEADLINE_S = 400


def test_agents_with_different_restart_counts_join():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    command = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", "--max-restarts=1"]
    command += ["--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}", "--local-addr=127.0.0.1"]
    with contextlib.ExitStack() as stack:
        agents = []
        for name, is_host in (("failing", 1), ("surviving", 0)):
            agents.append(subprocess.Popen([*command, f"--rdzv-conf=is_host={is_host}", __file__, name]))
            stack.callback(agents[-1].wait, DEADLINE_S)
            stack.callback(agents[-1].terminate)
        assert [agent.wait(DEADLINE_S) for agent in agents] == [0, 0]
    assert Path("failing.result").read_text() == "1 restarts, gradient 6.0"
    assert Path("surviving.result").read_text() == "0 restarts, gradient 6.0"


def main(name):
    is_first_attempt = not Path(f"{name}.started").exists()
    Path(f"{name}.started").touch()
    model = millrace.parallelize(torch.nn.Linear(1, 1), verbose=False)
    model(torch.ones(4 if name == "failing" else 8, 1)).sum().backward()
    if is_first_attempt:
        if name == "surviving":
            time.sleep(DEADLINE_S)  # its agent ends it
        sys.exit(1)
    restarts = os.environ["TORCHELASTIC_RESTART_COUNT"]
    Path(f"{name}.result").write_text(f"{restarts} restarts, gradient {model.bias.grad.item()}")


if __name__ == "__main__":
    main(sys.argv[1])
