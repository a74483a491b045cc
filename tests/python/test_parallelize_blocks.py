"""Models that run in Python around converted blocks."""

import contextvars
import copy
import gc
import math
import os
import random
import weakref

import numpy
import pytest
import torch
from parallelizing import REPLICAS, Net, assert_same_script, descend, randn
from torch import nn
from torch.utils.checkpoint import checkpoint

import millrace
from millrace._parallel.routing import chain, conversions, timing

pytestmark = pytest.mark.filterwarnings("ignore:millrace")
PIPELINE = {"stages": 2, "microbatches": 2}


class Block(nn.Module):
    def __init__(self, index, middle):
        super().__init__()
        self.index, self.up, self.middle, self.down = index, nn.Linear(4, 6), middle(), nn.Linear(6, 4)

    def forward(self, x):
        return x + self.down(self.middle(self.up(x)))


class Stack(nn.Module):
    """Reads a value, so that it does not convert, and then calls `function`."""

    def __init__(self, function, block=Block, middle=nn.Tanh):
        super().__init__()
        self.blocks = nn.ModuleList(block(index, middle) for index in range(3))
        self.function, self.act = function, nn.Sigmoid()
        self.double()

    def forward(self, x):
        assert x.abs().max().item() < 100
        return self.function(self, x)


@pytest.fixture
def chains(monkeypatch):
    """The number of blocks in each chain that has run."""
    lengths, original = [], chain.Chain._compute

    def compute(self, alive):
        lengths.append(len(self._blocks))
        original(self, alive)

    monkeypatch.setattr(chain.Chain, "_compute", compute)
    return lengths


def compare(build, parallel=PIPELINE, steps=3, shape=lambda step: (6 - step % 2, 7 + step, 4), **options):
    def script(wrap):
        random.seed(0)
        model = wrap(build())
        for step in range(steps):
            x = randn(*shape(step)).requires_grad_()
            output = model(x)
            assert type(output) is torch.Tensor
            yield output
            descend(model, output.square().mean())
            yield x.grad
        with torch.inference_mode():
            yield from (model.eval()(x.detach()) for _ in range(2 if steps > 3 else 0))

    return assert_same_script(script, parallel, train=None, **options)[0]


def loop(model, x):
    for block in model.blocks:
        x = block(x)
    return x


def test_a_loop_over_blocks_is_one_pipeline(chains):
    with pytest.warns(UserWarning, match="around blocks") as caught:
        ran = compare(lambda: Stack(loop))
    assert len(caught) == 1 and chains[-2:] == [3, 3]
    assert (ran.stages, ran.microbatches, ran.native_share, ran.conversions) == (2, 2, 1, 4)
    assert list(ran.fallbacks) == [""] and "item" in ran.fallbacks[""] and "blocks.*" in str(ran)


def test_layer_drop_needs_no_conversion_per_choice(chains):
    def dropping(model, x):
        for block in model.blocks:
            x = block(x) if torch.rand([]) < 0.7 or not model.training else x
        return x

    assert compare(lambda: Stack(dropping), REPLICAS, steps=10).conversions == 8
    assert {2, 3} <= set(chains)


def test_blocks_run_alone_when_most_calls_would_need_a_new_chain(chains, monkeypatch):
    def growing(model, x):
        for _ in range(x.shape[1] - 5):
            x = model.blocks[0](x)
        return x

    monkeypatch.setattr("millrace._parallel.calls.variant._RECENT_CALLS", 4)
    compare(lambda: Stack(growing))
    assert chains == [2, 3, 1, 1, 1, 1]


def test_the_share_counts_the_products_in_python():
    ran = compare(lambda: Stack(lambda model, x: loop(model, x) @ torch.ones(4, 36).double() / 9), steps=4)
    assert ran.native_share == pytest.approx(0.5)


def reads_earlier_outputs(model, x):
    states = [x]
    for block in model.blocks:
        states.append(block(states[-1]))
    return states[1] * states[3] - states[2].mean(0)


def overwrites_an_input(model, x):
    with torch.no_grad():
        own = x.clone()
        first = model.blocks[0](own)
        own[0].zero_()
    return model.blocks[1](x) * first


def overwrites_a_weight(model, x):
    with torch.no_grad():
        first = model.blocks[0](x)
        model.blocks[0].up.weight.data.mul_(0.5)
        second = model.blocks[0](x)
    return model.blocks[1](x) * (first - second)


class Reversed(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, copies):
        return x * 1 if copies else x

    @staticmethod
    def backward(ctx, gradient):
        return -2 * gradient, None


def used_twice(model, x):
    x = loop(model, x)
    return Reversed.apply(x, True) * x


def first_used_without_gradients(model, x):
    x = loop(model, x)
    with torch.no_grad(), torch.autocast("cpu"), torch.device("cpu"):
        scale = x.std()
    return x / scale


def checkpointed(reentrant):
    def function(model, x):
        for block in model.blocks:
            x = checkpoint(lambda x, block=block: block(block(x).sin()), x, use_reentrant=reentrant)
        return x

    return function


def refills_an_array(model, x):
    array = numpy.zeros(x.shape)
    with torch.no_grad():
        first = model.blocks[0](torch.from_numpy(array))
    array += 1
    return model.blocks[1](x) * first


def frozen_for_a_while(model, x):
    model.blocks[0].requires_grad_(False)
    x = model.blocks[1](model.blocks[0](x))
    for each in model.blocks[0].parameters():
        each.requires_grad = True
    return model.blocks[2](x)


def branches_on_the_type(model, x):
    for block in model.blocks:
        x = block(x)
        if type(x) is not torch.Tensor:
            x = -x
    return x


def used_without_function_modes(model, x):
    x = loop(model, x)
    with torch._C.DisableTorchFunction():
        return x.sin()


IDIOMS = {
    "branch on the type": branches_on_the_type,
    "without function modes": used_without_function_modes,
    "frozen for a while": frozen_for_a_while,
    "refilled array": refills_an_array,
    "earlier outputs": reads_earlier_outputs,
    "overwritten input": overwrites_an_input,
    "overwritten weight": overwrites_a_weight,
    "overwritten output": lambda model, x: loop(model, x).mul_(2),
    "shared block": lambda model, x: model.blocks[0](model.blocks[0](model.blocks[0](x))),
    "two batches": lambda model, x: torch.cat([loop(model, part) for part in (x[:2], x[2:])]),
    "unused result": lambda model, x: (model.blocks[0](x), model.blocks[1](x))[0],
    "custom function": used_twice,
    "custom identity": lambda model, x: Reversed.apply(loop(model, x), False),
    "other modes": first_used_without_gradients,
    "checkpoints": checkpointed(False),
}


@pytest.mark.parametrize("name", IDIOMS)
def test_code_between_blocks_sees_what_pytorch_gives_it(name):
    assert compare(lambda: Stack(IDIOMS[name])).native_share == 1


@pytest.mark.parametrize("register", ["register_prehook", "register_hook"])
def test_a_hook_on_a_node_between_chained_blocks_sees_the_whole_gradient(register):
    def script(wrap):
        model = wrap(Stack(lambda model, x: (y := model.blocks[0](x), model.blocks[1](y))))
        (hidden, output), seen = model(randn(6, 7, 4)), []
        getattr(hidden.grad_fn, register)(lambda *gradients: seen.append(gradients[-1][0]))
        yield descend(model, output.square().sum())
        yield seen

    assert_same_script(script, PIPELINE, train=None)


def test_reentrant_checkpoints_run_in_python():
    assert "use_reentrant" in compare(lambda: Stack(checkpointed(True))).fallbacks["blocks.0"]


def test_an_activation_module_does_not_end_a_chain(chains):
    compare(lambda: Stack(lambda model, x: model.blocks[1](model.act(model.blocks[0](x)))))
    assert chains[-1] == 3


def test_blocks_draw_alike_alone_in_a_chain_and_under_checkpoints():
    def plain(model, x):
        for block in model.blocks:
            x = block(block(x).sin())
        return x

    model, x, found = Stack(plain, middle=nn.Dropout), randn(6, 7, 4), []
    millrace.parallelize(model, parallel=PIPELINE)
    for function, seed in ((plain, 0), (plain, 0), (checkpointed(False), 0), (plain, 1)):
        model.function = function
        torch.manual_seed(seed)
        found.append(torch.autograd.grad(model(x).square().sum(), model.blocks[0].up.weight)[0])
    torch.testing.assert_close(found[1:3], found[:1] * 2)
    assert not torch.allclose(found[3], found[0])


def test_batch_norm_of_a_block_that_is_called_twice():
    def twice(model, x):
        return loop(model, loop(model, x)) + model.blocks[2].middle.running_mean.sum()

    compare(lambda: Stack(twice, middle=lambda: nn.BatchNorm1d(6)), {"stages": 2}, shape=lambda _: (8, 4))


class Entry:
    keys = None


class Cache:
    def __init__(self, scale):
        self.entries, self.lengths, self.scale = [Entry() for _ in range(3)], [], scale


class Caching(Block):
    def forward(self, x, cache):
        keys, entry = self.up(x) * cache.scale, cache.entries[self.index]
        entry.keys = keys if entry.keys is None else keys + entry.keys
        cache.lengths.append(self.index)
        return self.down(entry.keys.tanh())


@pytest.mark.parametrize("passes", [1, 2])
def test_a_cache_among_the_arguments_is_read_and_filled(passes, chains):
    def function(model, x):
        cache = Cache(scale=1 + (x.shape[1] > 8))
        for block in list(model.blocks) * passes:
            x = block(x, cache)
        assert cache.lengths == [0, 1, 2] * passes
        return x * cache.entries[1].keys[..., :4]

    ran = compare(lambda: Stack(function, Caching))
    assert max(chains) >= 3 and ("blocks.0" in ran.fallbacks) == (passes == 2)


def test_an_argument_with_a_row_per_sample_and_head(chains):
    class Biased(Block):
        def forward(self, x, bias):
            heads = self.up(x).unflatten(2, (2, 3)).transpose(1, 2).flatten(0, 1) * bias
            return self.down(heads.view(x.shape[0], 2, -1, 3).transpose(1, 2).flatten(2))

    def function(model, x):
        bias = x[..., :2].transpose(1, 2).reshape(-1, x.shape[1], 1)
        return model.blocks[1](model.blocks[0](x, bias), bias)

    assert list(compare(lambda: Stack(function, Biased)).fallbacks) == [""] and chains[-1] == 2


def test_a_transposed_result_can_be_viewed():
    class Transposing(Block):
        def forward(self, x):
            return super().forward(x).transpose(1, 2)

    compare(lambda: Stack(lambda model, x: model.blocks[0](x).transpose(1, 2).view(-1, 4), Transposing))


PENALTIES = contextvars.ContextVar("penalties")


def test_blocks_that_collect_results_in_a_context_variable():
    class Collecting(Block):
        def forward(self, x):
            PENALTIES.get().append(self.up(x).mean())
            return super().forward(x)

    def function(model, x):
        token = PENALTIES.set(found := [])
        x = loop(model, x)
        PENALTIES.reset(token)
        return x * sum(found)

    assert compare(lambda: Stack(function, Collecting)).native_share == 1


def test_a_batch_wide_loss_inside_the_model_leaves_its_blocks_divided():
    class Contrastive(Stack):
        def forward(self, x):
            x = loop(self, x).mean(1)
            return (x @ x.T).log_softmax(0)

    ran = compare(lambda: Contrastive(None))
    assert (ran.stages, ran.microbatches) == (2, 2) and "cannot divide" in ran.fallbacks[""]


def test_a_bad_batch_in_a_waiting_block_raises_and_the_next_call_works():
    class Looking(Block):
        def forward(self, x):
            return super().forward(self.up.weight[x[..., 0].abs().long()])

    model = Stack(lambda model, x: model.blocks[0](x), Looking)
    plain, x = copy.deepcopy(model), torch.rand(6, 7, 4).double()
    millrace.parallelize(model, parallel=PIPELINE)(x)
    with pytest.raises(IndexError):
        model(x + 50)
    torch.testing.assert_close(model(x), plain(x))
    assert not torch._C._len_torch_function_stack() and not torch._C._len_torch_dispatch_stack()


def test_a_dropped_model_is_freed():
    model = millrace.parallelize(Stack(loop), parallel=PIPELINE)
    for _ in range(2):
        model(randn(6, 7, 4)).sum().backward()
    references = [weakref.ref(model), weakref.ref(model.blocks[0].up.weight)]
    del model
    gc.collect(), gc.collect()
    assert [reference() for reference in references] == [None, None]


@pytest.mark.parametrize("speedup", [0.5, 2])
def test_without_a_layout_the_faster_side_runs(speedup, monkeypatch, tmp_path, measured_costs):
    timed, original = [], timing._speedup
    monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path))
    monkeypatch.setattr(timing, "_MANY_OPERATORS", 0)
    monkeypatch.setattr(timing, "_speedup", lambda *args: timed.append(original(*args)) or speedup)
    ran = compare(lambda: Stack(loop, middle=lambda: nn.BatchNorm1d(6)), None, shape=lambda _: (8, 4))
    assert len(timed) == 1 and ran.native_share == (speedup > 1)
    assert ("faster" in ran.fallbacks.get("blocks.2", "")) == (speedup < 1)


def test_a_tiny_model_stays_in_python_whatever_the_clock_says(monkeypatch):
    monkeypatch.setattr(timing, "_speedup", lambda *args: 10)
    model = millrace.parallelize(Net(lambda net, x: net.b(net.a(x).relu())), verbose=False)
    model(randn(6, 4)).sum().backward()
    assert millrace.explain(model).native_share == 0
    millrace.release(model)


@pytest.mark.parametrize("is_whole", [True, False])
def test_on_few_cores_a_model_that_couples_samples_converts_whole(is_whole, monkeypatch):
    if len(os.sched_getaffinity(0)) < 2:
        pytest.skip("one core divides no batch")
    monkeypatch.setattr(conversions, "_FEW_CORES", math.inf if is_whole else 0)
    monkeypatch.setattr(timing, "workers_are_faster", lambda *_: True)

    def script(wrap):
        model = wrap(Net(lambda net, x: net.b((hidden := net.a(x)) - hidden.mean(0))))
        yield descend(model, model(randn(6, 4)).square().sum())

    (ran,) = assert_same_script(script, None, train=None)
    assert ran.native_share == 1 and bool(ran.fallbacks) != is_whole


@pytest.fixture
def all_calls_are_large(monkeypatch, tmp_path):
    monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path))
    monkeypatch.setattr(timing, "_LARGE_FLOPS", 0)
    monkeypatch.setattr(timing, "_SMALL_FLOPS", 0)
    monkeypatch.setattr(timing, "_MANY_OPERATORS", 0)


@pytest.mark.usefixtures("all_calls_are_large")
@pytest.mark.parametrize(("free_bytes", "native_calls"), [(1e12, 1), (1, 5)])
def test_a_large_model_is_timed_in_its_second_call_if_python_has_room(free_bytes, native_calls, monkeypatch):
    monkeypatch.setattr(timing, "_speedup", lambda *args: 0.5)
    monkeypatch.setattr(timing._native, "free_memory_bytes", lambda: free_bytes)
    model = millrace.parallelize(Net(lambda net, x: net.b(net.a(x))), verbose=False)
    for _ in range(5):
        model(randn(6, 4)).sum().backward()
    assert millrace.explain(model).native_share == pytest.approx(native_calls / 5)
    millrace.release(model)


@pytest.mark.usefixtures("all_calls_are_large")
@pytest.mark.parametrize(("margin", "rows_in_python"), [(0, [3]), (math.inf, [3, 6])])
def test_a_large_model_is_screened_on_half_of_its_batch(margin, rows_in_python, monkeypatch):
    rows, run_eagerly = [], timing.tracing.run_eagerly

    def note(module, given, *rest):
        rows.append(len(given[0][0]))
        return run_eagerly(module, given, *rest)

    monkeypatch.setattr(timing, "_SCREENING_MARGIN", margin)
    monkeypatch.setattr(timing.tracing, "run_eagerly", note)
    monkeypatch.setattr(timing, "may_win_by_blocks", lambda _: False)

    def script(wrap):
        model = wrap(Net(lambda net, x: net.b(net.a(x))))
        for _ in range(3):
            yield descend(model, model(randn(6, 4)).sum())

    assert_same_script(script, None, train=None)
    assert list(dict.fromkeys(rows)) == rows_in_python


@pytest.mark.usefixtures("all_calls_are_large")
def test_a_model_that_rejects_half_of_its_batch_is_timed_on_all_of_it(monkeypatch):
    timed, original = [], timing._speedup
    monkeypatch.setattr(timing, "_speedup", lambda *args: timed.append(original(*args)) or 2)
    model = millrace.parallelize(
        Net(lambda net, x: net.norm(net.a(x)), norm=nn.BatchNorm1d(6)), verbose=False
    )
    for _ in range(2):
        model(randn(3, 4)).square().sum().backward()
    assert len(timed) == 1 and millrace.explain(model).native_share == 1
    millrace.release(model)


@pytest.mark.usefixtures("all_calls_are_large")
def test_a_large_model_that_is_slower_keeps_its_faster_blocks(monkeypatch):
    monkeypatch.setattr(timing, "_speedup", lambda _, call: 2 if call.variant.path == "a" else 0.5)

    def script(wrap):
        model = wrap(Net(lambda net, x: net.b(net.a(x))))
        for _ in range(3):
            yield descend(model, model(randn(6, 4)).sum())

    (ran,) = assert_same_script(script, None, train=None)
    assert "faster" in ran.fallbacks["b"] and "a" not in ran.fallbacks
    assert ran.native_share == pytest.approx((42 + 2 * 24) / (3 * 42))  # `a` has 24 weights, and `b` 18


@pytest.mark.parametrize("is_bad", [lambda x: not x.isfinite().all(), lambda x: x.isinf().any()])
def test_a_branch_for_overflows_converts_and_is_still_taken(is_bad):
    def script(wrap):
        model = wrap(Net(lambda net, x: net.b(net.a(x.clamp(-1, 1) if is_bad(x) else x))))
        for scale in (1, torch.inf, 1):
            yield descend(model, model(randn(6, 4) * scale).sum())

    (ran,) = assert_same_script(script, PIPELINE, train=None)
    assert ran.conversions == 1 and ran.native_share == pytest.approx(2 / 3)


def test_a_checkpoint_repeats_each_call_where_it_ran():
    def function(model, x):
        x = checkpointed(False)(model, x)
        return x + model.blocks[0](x[:0]).sum()  # an empty batch runs in Python

    compare(lambda: Stack(lambda model, x: checkpoint(function, model, x, use_reentrant=False)))
    model = millrace.parallelize(Stack(function), parallel=PIPELINE)
    loss = model(randn(6, 7, 4)).sum()
    millrace.release(model)
    with pytest.raises(RuntimeError, match="released"):
        loss.backward()


def test_independent_blocks_have_their_own_backward_passes():
    def towers(model, x):
        left, right = x.sin(), x.cos()
        return model.blocks[0](left), model.blocks[1](right)

    def script(wrap):
        model = wrap(Stack(towers))
        for x in randn(2, 6, 7, 4):
            for output in model(x.requires_grad_()):
                output.sum().backward()
            yield x.grad

    assert_same_script(script, PIPELINE, train=None)


def test_a_gradient_penalty_through_a_residual_that_is_added_in_place():
    class Branch(Block):
        def forward(self, x):
            return super().forward(x * 2)

    def script(wrap):
        model = wrap(Stack(lambda model, x: (x := x * 1).add_(model.blocks[0](x)), Branch))
        x = randn(6, 7, 4).requires_grad_()
        (slope,) = torch.autograd.grad(model(x).square().sum(), x, create_graph=True)
        yield descend(model, slope.square().mean())

    assert_same_script(script, PIPELINE, train=None)


def tagged(x):
    x = x * 1
    x.scale = 3
    return x


BLOCKS_AND_CALLERS = {
    "aliases": (
        lambda y, _: (y, y[:, :2]),
        lambda block, x: (pair := block(x, 0))[0].mul_(2).sum() * pair[1],
    ),
    "returned list": (lambda y, own: (y, own), lambda block, x: x * (block(x, own := [1])[1] is own)),
    "tensor attribute": (lambda y, x: y * getattr(x, "scale", 1), lambda block, x: block(x, tagged(x))),
    "number in an object": (lambda y, own: y * own.scale, lambda block, x: block(x, Cache(x.detach().sum()))),
    "mask in an object": (lambda y, own: y * own.scale, lambda block, x: block(x, Cache(x > 0))),
    "strides": (lambda y, x: x * y.sum(1)[..., None], lambda block, x: block(x, x.mT).mT.view(-1)),
}


@pytest.mark.parametrize("name", BLOCKS_AND_CALLERS)
def test_what_a_block_shares_with_its_caller(name):
    inside, caller = BLOCKS_AND_CALLERS[name]

    class Sharing(Block):
        def forward(self, x, other):
            return inside(super().forward(x), other)

    compare(lambda: Stack(lambda model, x: caller(model.blocks[0], x), Sharing), steps=2)


def test_a_gradient_that_would_miss_a_custom_function_raises_once():
    model = Stack(lambda model, x: (y := model.blocks[0](x), Reversed.apply(y, True) + y))
    hidden, output = millrace.parallelize(model, parallel=PIPELINE)(x := randn(6, 7, 4))
    with pytest.raises(RuntimeError, match="first use"):
        torch.autograd.grad(output.sum(), hidden)
    hidden, output = model(x)
    assert torch.autograd.grad(output.sum(), hidden)[0].eq(-1).all()
