"""Which silences end a script's workers. The jobs run side by side, because each waits for two minutes."""

import contextlib
import os
import signal
from pathlib import Path

from test_run import WAITING, children, finish, has_ended, open_process, start, supervisor_of

TRAINING = """
import sys, torch, millrace

model = torch.nn.Sequential(*[torch.nn.Linear(8, 8) for _ in range(4)])
# Without a timeout, workers wait half an hour for the script's host.
parallel, train = {"timeout_s": 60}, {"trained_weights": "workers"}
millrace.parallelize(model, parallel=parallel, train=train, verbose=False)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(2):
    model(torch.ones(8, 8)).sum().backward()
    optimizer.step()
    print(any(type(each) is not torch.nn.Parameter for each in model.parameters()), flush=True)
    sys.stdin.readline()
"""


def test_workers_outlast_a_paused_script_but_not_a_silent_host():
    Path("train.py").write_text(TRAINING)
    Path("wait.py").write_text(WAITING)
    paused, cut_off, waiting = scripts = [
        start("run", "--processes", "2", name) for name in ("train.py", "train.py", "wait.py")
    ]
    stopped = []
    try:
        assert [each.stdout.readline() for each in scripts] == ["True\n", "True\n", "running\n"]
        silent_supervisor = supervisor_of(cut_off.pid)
        orphan = open_process(*children(silent_supervisor))
        stopped = [paused.pid, cut_off.pid, silent_supervisor, *children(supervisor_of(waiting.pid))]
        for pid in stopped:
            os.kill(pid, signal.SIGSTOP)
        assert "(process 1) has stopped answering; the script continues" in waiting.stderr.readline()
        assert has_ended(orphan)
        os.close(orphan)
    finally:
        for pid in stopped:
            with contextlib.suppress(ProcessLookupError):  # a supervisor kills the worker that it gives up
                os.kill(pid, signal.SIGCONT)
        results = [finish(each) for each in scripts]
    assert results[0] == (0, "True\n", "")
    assert "the script's host, 127.0.0.1, has stopped answering" in results[1][2]
