"""Passes that a script or a checkpoint repeats: their random draws, and their updates of buffers."""

import functools

import pytest
import torch
from parallelizing import STAGES, STRICT, Net, assert_same_script, descend, mlp, randn
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from training import assert_steps_match

import millrace
from millrace._parallel.routing import timing
from millrace._parallel.routing.dispatch import Dispatcher

pytestmark = pytest.mark.filterwarnings("ignore:millrace")


def whole(net, x):
    return net.b(F.dropout(net.inner(x)))


def around_blocks(net, x):
    return whole(net, x) if x.abs().max().item() < 100 else None


def only_without_gradients(net, x):
    return around_blocks(net, x) if torch.is_grad_enabled() else whole(net, x)


def only_with_gradients(net, x):
    return whole(net, x) if torch.is_grad_enabled() else around_blocks(net, x)


def unless_finite(net, x):
    return whole(net, x.nan_to_num(0) if x.isnan().any() else x)


def dropping(forward, parallel=STAGES):
    return millrace.parallelize(Net(forward, inner=mlp(nn.Dropout(), outputs=6)), parallel=parallel)


def assert_cached_passes_repeat(model, parts):
    """As GradCache does: all parts without gradients, and then each again within the backward pass."""
    states, first, second = [], [], []
    with torch.no_grad():
        for part in parts:
            states.append(torch.get_rng_state())
            first.append(model(part))

    def repeat(_):
        for part, state in zip(parts, states, strict=True):
            with torch.random.fork_rng(), torch.enable_grad():
                torch.set_rng_state(state)
                second.append(model(part))
                second[-1].sum().backward()

    loss = torch.ones((), requires_grad=True)
    loss.register_hook(repeat)
    loss.backward()
    torch.testing.assert_close(second, first)
    assert not torch.allclose(model(parts[0]), first[0])


@pytest.mark.parametrize(
    "forward", [whole, around_blocks, only_without_gradients, only_with_gradients, unless_finite]
)
def test_a_pass_from_a_saved_generator_state_draws_the_same(forward):
    model, parts = dropping(forward), randn(9, 4).split(4)
    if forward is unless_finite:
        parts[1][0, 0] = torch.nan
    assert_cached_passes_repeat(model, parts)
    if forward in (whole, around_blocks):
        assert millrace.explain(model).native_share == 1
    millrace.release(model)


@pytest.mark.parametrize("faster_with_gradients", [False, True])
def test_timing_does_not_part_two_passes(faster_with_gradients, monkeypatch):
    monkeypatch.setattr(
        timing, "workers_are_faster", lambda *_: torch.is_grad_enabled() == faster_with_gradients
    )
    model = dropping(whole, None)
    assert_cached_passes_repeat(model, randn(2, 4, 4))
    millrace.release(model)


def test_a_small_model_skips_the_dispatcher_and_repeats_its_draws(monkeypatch):
    monkeypatch.setattr(timing, "workers_are_faster", lambda *_: not torch.is_grad_enabled())
    model, x, hooked = dropping(whole, None), randn(4, 4), []
    model(x)
    model.register_forward_hook(lambda *_: hooked.append(True))
    with monkeypatch.context() as patch:
        patch.delattr(Dispatcher, "call")
        assert model(x).requires_grad and hooked == [True]
    assert millrace.explain(model).calls == 2
    assert_cached_passes_repeat(model, randn(2, 4, 4))
    found = []
    for call in (
        model,
        *(functools.partial(checkpoint, model, use_reentrant=each) for each in (False, True)),
    ):
        torch.manual_seed(0)
        call(own := x.clone().requires_grad_()).sum().backward()
        found.append(own.grad)
    torch.testing.assert_close(found[1:], found[:1] * 2)
    millrace.release(model)


def test_a_hook_may_enlarge_the_input_of_a_small_model(monkeypatch):
    monkeypatch.setattr(timing, "workers_are_faster", lambda _, call: call.symbols["B"] > 4)
    model = dropping(whole, None)
    model(randn(4, 4))
    model.register_forward_pre_hook(lambda _, args: args[0].repeat(50, 1))
    model(randn(4, 4))
    assert millrace.explain(model).native_share > 0.9
    millrace.release(model)


def test_a_checkpoint_around_a_model_in_blocks_changes_no_draw():
    model, x, found = dropping(around_blocks), randn(6, 4).requires_grad_(), []
    for call in (
        model,
        *(functools.partial(checkpoint, model, use_reentrant=each) for each in (False, True)),
    ):
        torch.manual_seed(0)
        model.zero_grad()
        call(x).square().sum().backward()
        found.append([torch.get_rng_state(), *(each.grad for each in model.inner.parameters())])
    torch.testing.assert_close(found[1:], found[:1] * 2)
    assert millrace.explain(model).native_share == 1
    millrace.release(model)


def normalized():
    return mlp(nn.BatchNorm1d(6, momentum=0.3), inputs=6, outputs=6)


@pytest.mark.parametrize("use_reentrant", [False, True])
def test_checkpointed_batch_norm_is_updated_in_each_backward_pass_that_reaches_it(use_reentrant):
    def forward(net, x):
        hidden = checkpoint(net.trunk, net.a(x), use_reentrant=use_reentrant)
        return net.b(hidden), net.c(checkpoint(net.head, hidden, use_reentrant=use_reentrant))

    def script(wrap):
        model = wrap(Net(forward, trunk=normalized(), head=normalized()))
        first, second = model(randn(8, 4)), model(randn(8, 4))
        (first[0].square().sum() + second[1].square().sum()).backward(retain_graph=True)
        first[1].sum().backward()
        for weight in () if use_reentrant else (model.c.weight, model.head[3].weight, model.a.weight):
            yield from torch.autograd.grad(model(randn(8, 4))[1].square().sum(), weight)
        with torch.no_grad():
            yield from model(randn(8, 4))

    (ran,) = assert_same_script(script, train=STRICT)
    assert ran.stages == 2 and ran.native_share == 1


SIDE_OUTPUTS = {
    "outside": lambda net, x: (recomputed(net.inner, x), net.inner[0](x)),
    "inside": lambda net, x: recomputed(lambda x: (net.inner(x), x.sin()), x),
    "inside, saving nothing": lambda net, x: recomputed(lambda x: (net.inner(x), x + 1), x),
}


@pytest.mark.parametrize("name", SIDE_OUTPUTS)
def test_a_backward_pass_beside_a_checkpointed_batch_norm(name):
    def script(wrap):
        model = wrap(Net(lambda net, x: SIDE_OUTPUTS[name](net, net.a(x)), inner=normalized()))
        yield from (descend(model, model(x)[1].square().sum()) for x in randn(2, 8, 4))

    (ran,) = assert_same_script(script, train=None)
    assert name != "outside" or ran.native_share == 1


class Averaging(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(6))

    def forward(self, x):
        self.mean.lerp_(x.detach().mean(0), 0.5)
        return x - self.mean


class UnconvertedAveraging(Averaging):
    def forward(self, x):
        self.mean.data.lerp_(x.new_tensor(x.mean(0).tolist()), 0.5)
        return x - self.mean


class AveragingAround(UnconvertedAveraging):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(6, 6)

    def forward(self, x):
        return recomputed(lambda x: self.layer(UnconvertedAveraging.forward(self, x)), x)


class Counting(Averaging):
    def forward(self, x):
        return x + self.mean.add_(1)


def recomputed(function, *args):
    return checkpoint(function, *args, use_reentrant=False)


def in_blocks(net, x):
    return recomputed(lambda x: net.c(net.inner(x)), x) if x.abs().max().item() < 100 else None


UPDATES = {
    "nested": (normalized, lambda net, x: recomputed(lambda x: recomputed(net.inner, x).sin(), x)),
    "twice": (normalized, lambda net, x: recomputed(net.inner, recomputed(net.inner, x))),
    "block": (normalized, in_blocks),
    "average": (Averaging, lambda net, x: recomputed(lambda x: net.c(net.inner(x)), x)),
    "average in blocks": (Averaging, in_blocks),
    "unconverted average": (UnconvertedAveraging, in_blocks),
    "unconverted average around a block": (AveragingAround, lambda net, x: net.inner(x)),
    "counter": (Counting, in_blocks),
    "spectral norm": (lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(6, 6)), in_blocks),
}


@pytest.mark.parametrize("name", UPDATES)
def test_other_updates_within_checkpoints(name):
    make, function = UPDATES[name]

    def script(wrap):
        model = wrap(Net(lambda net, x: function(net, net.a(x)), inner=make()))
        yield from (descend(model, model(x).square().sum()) for x in randn(2, 8, 4))

    (ran,) = assert_same_script(script, train=None)
    assert name != "block" or ran.native_share == 1


@pytest.mark.parametrize("use_reentrant", [False, True])
def test_a_checkpoint_around_a_model_with_batch_norm(use_reentrant):
    def script(wrap):
        model = wrap(normalized())
        for x in randn(2, 8, 6):
            yield descend(model, checkpoint(model, x.requires_grad_(), use_reentrant=use_reentrant).sum())

    assert assert_same_script(script)[0].native_share == 1


def test_trainer_updates_checkpointed_batch_norm_twice():
    model = Net(lambda net, x: net.b(recomputed(net.inner, net.a(x))), inner=normalized())
    assert_steps_match(model, F.mse_loss, [(randn(8, 4), randn(8, 3))] * 2, parallel={"workers": 1})
    assert model.inner[1].num_batches_tracked == 4


@pytest.mark.filterwarnings("ignore:None of the inputs")
def test_a_reentrant_checkpoint_without_a_differentiable_argument_passes_no_gradient():
    def script(wrap):
        model = wrap(Net(lambda net, x: net.b(checkpoint(net.a, x, use_reentrant=True))))
        yield descend(model, model(randn(5, 4)).sum())
        assert model.a.weight.grad is None

    assert_same_script(script, train=None)
