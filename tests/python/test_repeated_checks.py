"""The comparison with eager PyTorch on later batches."""

import random
import warnings

import frozen_model
import pytest
import torch
from architectures import ARCHITECTURES
from autocasting import onednn_runs
from parallelizing import STAGES, STRICT, Net, descend, randn
from torch import nn
from torch.nn.functional import mse_loss
from training import FULL, train_eagerly

import millrace
from millrace._convert.calls import checks
from millrace._convert.check import repeats
from millrace._convert.module.guards import Guards

pytestmark = pytest.mark.usefixtures("isolated")
FIRST = 4
FACTOR = 1.0
PIPELINE = {"stages": 2, "microbatches": 2}


@pytest.fixture
def early(monkeypatch):
    monkeypatch.setattr(repeats, "FIRST_CALL", FIRST)
    monkeypatch.setattr(repeats, "_SHARE", 2 / FIRST)


@pytest.fixture
def hidden(monkeypatch):
    """Changes a setting while the guards see nothing."""
    monkeypatch.setattr(Guards, "changes", lambda self: iter(()))
    return lambda value: monkeypatch.setitem(globals(), "FACTOR", value)


def scaled(self, x):
    return self.b(self.a(x).tanh() * FACTOR)


def test_a_change_that_no_guard_sees_ends_in_python(early, hidden, tmp_path):
    model, x = millrace.parallelize(Net(scaled), parallel=STAGES, verbose=False), randn(8, 4)
    before = model(x)
    cached = list(tmp_path.glob("cache/conversions/*-*.json"))
    hidden(2.0)
    with pytest.warns(UserWarning, match="from now on, and earlier results may be wrong") as caught:
        found = [model(x) for _ in range(FIRST + 1)]
    assert len(caught) == 1
    torch.testing.assert_close(found[0], before)
    torch.testing.assert_close(found[-3:], [scaled(model, x)] * 3)
    assert "on a later batch" in str(millrace.explain(model))
    assert cached and not any(file.exists() for file in cached)


def test_it_raises_if_python_is_forbidden(early, hidden):
    model, x = millrace.parallelize(Net(scaled), parallel=STAGES, train=STRICT), randn(8, 4)
    model(x)
    hidden(2.0)
    with pytest.raises(millrace.Error, match="on a later batch"):
        for _ in range(FIRST):
            model(x)


@pytest.mark.filterwarnings("ignore:millrace.*for such calls")
def test_a_block_in_a_chain_is_compared(early, hidden):
    blocks = nn.ModuleList([nn.Linear(4, 4), Net(scaled)]).double()
    model = Net(lambda self, x: self.blocks[1](self.blocks[0](x * x[0, 0].item())), blocks=blocks)
    model, x = millrace.parallelize(model, parallel=STAGES, verbose=False), randn(8, 4)
    model(x)
    hidden(2.0)
    with pytest.warns(UserWarning, match="blocks.1 runs in Python from now on"):
        found = [model(x) for _ in range(FIRST)]
    millrace.release(model)
    torch.testing.assert_close(found[-1], model(x))


def test_wrong_graphs_are_found_on_a_later_batch(early, monkeypatch):
    model, x = millrace.parallelize(Net(lambda self, x: self.b(self.a(x))), parallel=STAGES), randn(8, 4)
    model(x)
    seeds = checks._Reference.seeds
    factors = iter([1, 2] + [1] * 20)  # only the graphs get other gradients

    def disturbed(self, outputs):
        factor = next(factors)
        return {value: factor * seed for value, seed in seeds(self, outputs).items()}

    monkeypatch.setattr("millrace._convert.calls.conversion.CallConversion.repeat_check", lambda *_: None)
    monkeypatch.setattr(checks._Reference, "seeds", disturbed)
    with pytest.warns(UserWarning, match="the gradient of .* differs"):
        for _ in range(FIRST):
            model(x)


def trainer_of(model, parallel):
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    return millrace.Trainer(model, optimizer, loss=mse_loss, parallel=parallel, live=True, verbose=False)


@pytest.mark.parametrize("loop", ["step", "fit"])
def test_trainer_goes_over_to_python(early, hidden, loop):
    model, batch = Net(scaled), (randn(8, 4), randn(8, 3))
    with trainer_of(model, PIPELINE) as trainer:
        trainer.step(batch)
        hidden(2.0)
        with pytest.warns(UserWarning, match="trains in Python.*on a later batch"):
            trainer.fit([batch] * FIRST) if loop == "fit" else [trainer.step(batch) for _ in range(FIRST)]
        expected = mse_loss(scaled(model, batch[0]), batch[1]).item()
        assert trainer.step(batch) == pytest.approx(expected, rel=1e-9)
        assert trainer.global_step == FIRST + 2


def test_trainer_stops_without_a_fallback_and_keeps_its_steps(early, hidden):
    model, batch = Net(scaled), (randn(8, 4), randn(8, 3))
    with trainer_of(model, {"replicas": 2, "shard": "zero-1"}) as trainer:
        trainer.step(batch)
        hidden(2.0)
        with pytest.raises(millrace.Error, match=r"on a later batch.*shard"):
            trainer.fit([batch] * FIRST)
        assert 1 <= trainer.global_step < FIRST + 1


@pytest.mark.parametrize("interface", ["parallelize", "Trainer"])
def test_repeats_change_no_state_and_no_draw(monkeypatch, interface):
    def run(first):
        monkeypatch.setattr(repeats, "FIRST_CALL", first)
        monkeypatch.setattr(repeats, "_SHARE", 1)
        torch.manual_seed(0), random.seed(0)
        layers = nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Dropout(), nn.Linear(6, 3)
        model, batches = nn.Sequential(*layers).double(), [(randn(8, 4), randn(8, 3)) for _ in range(9)]
        if interface == "Trainer":
            with trainer_of(model, {"workers": 1}) as trainer:
                losses = [trainer.step(batch) for batch in batches]
        else:
            millrace.parallelize(model, parallel={"workers": 1}, train=STRICT)
            losses = [descend(model, mse_loss(model(x), y)).item() for x, y in batches]
        return losses, model.state_dict(), torch.rand(()), random.random()

    compared, original = [], repeats.check.compare
    monkeypatch.setattr(repeats.check, "compare", lambda *args: compared.append(1) or original(*args))
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        expected = run(1000)
        compared.clear()
        torch.testing.assert_close(run(2), expected, rtol=0, atol=0)
    assert len(compared) >= 3


def test_the_intervals_grow_and_the_flops_stay_within_the_share():
    model = millrace.parallelize(Net(lambda self, x: self.b(self.a(x))), parallel=STAGES, verbose=False)
    trace = model(randn(16, 4)).grad_fn.call.variant.computation.trace
    schedule, spent, due = repeats.Repeats(trace, []), 0, []
    for call in range(1, 1000):
        if sizes := schedule.count_call({"B": 16}):
            spent += 2 * sizes["B"]
            due.append(call)
            assert spent <= 0.01 * 16 * call + 1e-6
    assert due == [100, 200, 400, 800] and sizes is None and spent > 4 * 16


def test_a_script_that_does_a_small_share_of_the_work_compares_few_samples():
    model = millrace.parallelize(Net(lambda self, x: self.b(self.a(x))), parallel=STAGES, verbose=False)
    trace = model(randn(16, 4)).grad_fn.call.variant.computation.trace

    def samples(share):
        schedule = repeats.Repeats(trace, [])
        return [sizes["B"] for _ in range(1600) if (sizes := schedule.count_call({"B": 16}, lambda: share))]

    assert samples(0) == [3] * 5
    assert samples(1 / 4) == [3, 3, 3, 3, 16] and samples(1)[2:] == [16] * 3


@pytest.fixture
def finished(monkeypatch):
    """Compares on every second call, and lists the comparisons. None may fail to run."""
    monkeypatch.setattr(repeats, "FIRST_CALL", 2)
    monkeypatch.setattr(repeats, "_SHARE", 10)
    done = []
    for user in ("_parallel.calls.variant", "_training.backends.graphs"):
        monkeypatch.setattr(f"millrace.{user}.find_mismatch", lambda compare: done.append(compare()))
    return done


@pytest.mark.parametrize("interface", ["parallelize", "autocast", "Trainer"])
@pytest.mark.parametrize("name", ARCHITECTURES if FULL else ["gpt2"])
def test_a_right_conversion_passes_on_other_sizes(finished, name, interface, monkeypatch):
    monkeypatch.setattr(torch.backends.mkldnn, "enabled", interface != "autocast" or onednn_runs(name))
    case = ARCHITECTURES[name]()
    batches = [case.batch(4 + step, 9 + 3 * step, step) for step in range(4)]
    optimizer = torch.optim.AdamW(case.model.parameters(), 0.01)
    if interface == "Trainer":
        with millrace.Trainer(case.model, optimizer, loss=case.loss, parallel=PIPELINE, live=True) as trainer:
            trainer.fit(batches)
    else:
        millrace.parallelize(case.model, parallel=STAGES, train=STRICT)
        with torch.autocast("cpu", enabled=interface == "autocast"):
            train_eagerly(case.model, optimizer, case.loss, batches)
    assert finished


@pytest.mark.parametrize("quantize", [None, "nf4"])
def test_a_model_in_files_is_compared_without_its_workers(finished, quantize):
    frozen_model.save_weights(quantize)
    with frozen_model.trainer_for(quantize) as trainer:
        trainer.fit(frozen_model.BATCHES, frozen_model.BATCHES)
    assert len(finished) == 2  # training and evaluation
