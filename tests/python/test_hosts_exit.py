"""Scripts that end while their workers still hold gradients."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.usefixtures("isolated")

SCRIPT = """
import atexit

def read_gradient():  # runs after the workers have ended
    try:
        gradient.sum()
    except millrace.Error as error:
        print(error.code)

if {reads_at_exit}:
    atexit.register(read_gradient)

import millrace, torch
from torch import nn

model = nn.Sequential(*[nn.Linear(8, 8) for _ in range(4)])
model = millrace.parallelize(model, parallel={keys}, verbose=False)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for call in range(1, {calls} + 1):
    model(torch.randn(8, 8)).square().mean().backward()
    gradient = model[3].weight.grad
    if call % 3 == 0:
        optimizer.step()
        optimizer.zero_grad()
print(type(gradient).__name__)
{ending}
"""


def run_script(keys, calls=10, ending="", reads_at_exit=False):
    text = SCRIPT.format(keys=keys, calls=calls, ending=ending, reads_at_exit=reads_at_exit)
    Path("train.py").write_text(text)
    command = [sys.executable, "-m", "millrace", "run", "--processes", "2", "train.py"]
    return subprocess.run(command, capture_output=True, text=True, timeout=120)


@pytest.mark.parametrize(
    ("keys", "calls", "ending", "status"),
    [
        ({"stages": 2, "schedule": "pipedream-2bw"}, 9, "", 0),
        ({"stages": 2}, 10, "", 0),
        ({"replicas": 2}, 10, "raise ValueError", 1),
    ],
    ids=["delayed", "within-a-step", "exception"],
)
def test_a_script_with_pending_gradients_exits_with_its_own_status(keys, calls, ending, status):
    done = run_script(keys, calls, ending)
    assert (done.returncode, done.stdout.split()) == (status, ["PendingGradient"]), done.stderr
    assert done.stderr.count("Traceback") == status, done.stderr


def test_reading_a_gradient_after_the_workers_have_ended_is_an_error():
    done = run_script({"stages": 2}, reads_at_exit=True)
    assert (done.returncode, done.stdout.split()) == (0, ["PendingGradient", "peer-lost"]), done.stderr
