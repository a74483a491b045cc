"""Twenty runs with adapters each lose a worker at a random time, and end as the unbroken run does."""

import functools
import os
import random
import signal
import threading
import time

import pytest
import torch
from hosting import HOSTS, LanguageModel, remote_devices, tokens, with_adapters, worker_processes

import millrace
from millrace._parallel.workers.placed_calls import PlacedCall, PlacedProgram
from millrace._remote.cluster import Cluster
from millrace._remote.planning import DevicePlanner

pytestmark = pytest.mark.filterwarnings("ignore:millrace. lost the worker")

STEPS, RUNS = 5, 20

# A worker is killed during a random call of one of these.
MOMENTS = {
    "sending": (Cluster, "send"),
    "planning": (DevicePlanner, "plan"),
    "loading": (PlacedProgram, "__init__"),
    "pass": (PlacedCall, "run"),
    "before-backward": (torch.Tensor, "backward"),
    "update": (torch.optim.AdamW, "step"),
}


def train():
    """Returns the losses and the adapters, and the number of workers that still hold weights."""
    torch.manual_seed(0)
    model = millrace.parallelize(
        with_adapters(LanguageModel(width=64, dropout=0.1)),
        hosts=HOSTS,
        train={"fallback": "error", "trained_weights": "script"},
        verbose=False,
    )
    try:
        adapters = [each for each in model.parameters() if each.requires_grad]
        optimizer, losses = torch.optim.AdamW(adapters, 0.01), []
        for step in range(STEPS):
            loss, logits = model(tokens(16, 12))
            if step >= 3:  # the workers must then keep their activations until the backward pass
                loss = logits.sin().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            losses.append(loss.detach())
        with torch.no_grad():
            losses.append(model.eval()(tokens())[0])
        return [losses, [each.detach().clone() for each in adapters]], len(remote_devices(model.parameters()))
    finally:
        millrace.release(model)


def around(patch, moment, wrapper):
    """Makes each call of the moment's function run `wrapper(call)`."""
    owner, name = MOMENTS[moment]
    function = getattr(owner, name)

    @functools.wraps(function)
    def wrapped(*args, **kwargs):
        return wrapper(lambda: function(*args, **kwargs))

    patch.setattr(owner, name, wrapped)


@functools.cache
def unbroken():
    """Returns the result, and the duration of each call by moment."""
    durations = {moment: [] for moment in MOMENTS}

    def timed(moment, call):
        start = time.perf_counter()
        result = call()
        durations[moment].append(time.perf_counter() - start)
        return result

    with pytest.MonkeyPatch.context() as patch:
        for moment in MOMENTS:
            around(patch, moment, functools.partial(timed, moment))
        result, workers = train()
    assert workers == len(HOSTS) - 1
    return result, durations


@pytest.mark.parametrize(("seed", "moment"), [(n, list(MOMENTS)[n % len(MOMENTS)]) for n in range(RUNS)])
def test_a_run_that_loses_a_worker_ends_as_the_unbroken_one(seed, moment, monkeypatch, tmp_path):
    expected, durations = unbroken()
    if moment == "sending":  # or the workers would have the larger weights already
        monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path / "cache"))
    draw, calls = random.Random(seed), []
    # The first messages carry the weights. Nothing would notice a loss at the end of the last pass.
    count = len(durations[moment])
    fatal = draw.randrange(
        {"sending": count // 4, "pass": count - 1, "loading": count - 1}.get(moment, count)
    )
    victim = draw.randrange(len(HOSTS) - 1)
    delay_s = 0 if moment == "before-backward" else draw.random() * durations[moment][fatal]

    def killing(call):
        calls.append(call.__name__)
        if len(calls) != fatal + 1:
            return call()
        killer = threading.Timer(delay_s, os.kill, [worker_processes()[victim], signal.SIGKILL])
        killer.start()
        if not delay_s:
            killer.join()
        try:
            return call()
        finally:
            killer.join()

    around(monkeypatch, moment, killing)
    result, workers = train()
    assert workers == len(HOSTS) - 2
    torch.testing.assert_close(result, expected, atol=1e-9, rtol=1e-9)  # float64, summed in another order
    assert not worker_processes()
