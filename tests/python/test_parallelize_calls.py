"""What a script may do with a parallelized module, and what it is told."""

import argparse
import contextlib
import gc
import os
import pickle
import random
import threading
import time
import warnings
import weakref

import pytest
import safetensors.torch
import torch
from accelerate.utils import find_executable_batch_size
from architectures import ARCHITECTURES
from parallelizing import (
    REPLICAS,
    STAGES,
    STRICT,
    Net,
    assert_ran_on,
    assert_same_script,
    descend,
    mlp,
    randn,
)
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import millrace
from millrace._convert.capture.recorder import Recorder
from millrace._parallel.calls import deferred

SETTINGS = argparse.Namespace(scale=1.0, inner=argparse.Namespace(shifts=[0.0]))


def two_heads(self, x):
    hidden = self.a(x).tanh()
    return {"hidden": hidden, "b": self.b(hidden), "c": self.c(hidden), "weight": self.a.weight, "n": len(x)}


def test_only_the_outputs_in_the_loss_give_gradients():
    def script(wrap):
        model = wrap(Net(two_heads))
        model.c.weight.register_hook(lambda gradient: 2 * gradient)
        for size, names in enumerate(["b", "c", "bc", "b"], 4):
            output = model(randn(size, 4))
            assert output["weight"] is model.a.weight and output["n"] == size
            yield descend(model, sum(output[name].relu_().sum() for name in names))
            yield from (p.grad for p in model.parameters())

    assert_ran_on(assert_same_script(script)[0], STAGES)


def test_gradients_between_outputs():
    def script(wrap):
        model = wrap(Net(two_heads))
        output = model(randn(5, 4))
        yield from torch.autograd.grad(output["b"].square().sum(), [output["hidden"], model.a.weight])
        output = model(randn(5, 4))
        output["hidden"].retain_grad()
        output["hidden"].register_hook(lambda gradient: -gradient)
        yield descend(model, output["b"].square().sum() + output["hidden"].sum())
        yield output["hidden"].grad

    with pytest.warns(UserWarning, match="with respect to another"):
        assert_same_script(script, train=None)


def test_autograd_raises_only_where_it_would():
    def script(wrap):
        model = wrap(Net(lambda self, x, y: (self.b(self.a(x)), self.c(y))))
        actor, critic = model(randn(5, 4), randn(5, 6))
        yield descend(model, actor.square().sum())
        yield descend(model, critic.square().sum())
        with pytest.raises(RuntimeError, match="second time"):
            actor.sum().backward()
        actor, _ = model(randn(5, 4), randn(5, 6))
        model.b.weight.detach().mul_(2)
        with pytest.raises(RuntimeError, match="inplace"):
            actor.sum().backward()
        model.zero_grad()

    assert_same_script(script)


@pytest.mark.filterwarnings("ignore:millrace.*create_graph")
@pytest.mark.parametrize("create_graph", [False, True])
def test_freezing_between_a_call_and_its_backward_pass(create_graph):
    def script(wrap):
        model, x = wrap(mlp()), randn(5, 4).requires_grad_()
        model[0].bias.requires_grad_(False)
        loss = model(x).square().sum()
        model[0].bias.requires_grad_(True), model[2].requires_grad_(False)
        (slope,) = torch.autograd.grad(loss, x, create_graph=create_graph, retain_graph=True)
        (loss + slope.square().sum()).backward()
        yield [slope.detach(), *(each.requires_grad for each in model.parameters())]

    assert_same_script(script, train=None)


@pytest.mark.filterwarnings("ignore:millrace.*sparse")
def test_a_sparse_lookup_gets_a_sparse_gradient():
    def script(wrap):
        model = wrap(Net(lambda self, rows: self.b(F.embedding(rows, self.c.weight, sparse=True))))
        model(torch.tensor([0, 2, 2, 0])).square().sum().backward()
        yield model.c.weight.grad.is_sparse

    assert_same_script(script, train=None)


def test_a_lack_of_memory_has_pytorchs_type_and_a_smaller_batch_follows():
    def forward(self, x):
        points = self.a(x).sum(1, keepdim=True).expand(-1, x.shape[0] ** 4)
        return (points[:, :, None] + points[:, None]).cos().mean()

    errors = []

    def script(wrap):
        model = wrap(Net(forward))

        @find_executable_batch_size(starting_batch_size=32, reduce_batch_size_fn=lambda: 4)
        def step(samples):
            try:
                return descend(model, model(randn(samples, 4)))
            except RuntimeError as error:
                errors.append(error)
                raise

        yield descend(model, model(randn(4, 4)))
        yield step()

    (ran,) = assert_same_script(script, {"workers": 1})
    assert ran.native_share == 1
    for error in (errors[1], pickle.loads(pickle.dumps(errors[1]))):
        assert isinstance(error, millrace.Error) and isinstance(error, torch.OutOfMemoryError)
        assert (error.code, str(error), error.args) == ("out-of-memory", str(errors[1]), errors[1].args)


def test_guards_follow_what_the_model_reads(monkeypatch):
    def script(wrap):
        offset, table = 0.0, torch.ones(3)

        def forward(self, x, power=1):
            hidden = self.a(x) * SETTINGS.scale + SETTINGS.inner.shifts[0] + offset
            return self.b(hidden.sin() if len(x) > 5 and self.flag else hidden) ** power * table

        model = Net(forward, unread=0)
        model.register_buffer("flag", torch.tensor(True))
        model = wrap(model)
        SETTINGS.scale, SETTINGS.inner.shifts[0] = 1.0, 0.0
        yield model(randn(4, 4))
        SETTINGS.scale = 2.0
        yield model(randn(4, 4))
        SETTINGS.inner.shifts[0] = 1.0
        yield model(randn(4, 4))
        offset = 3.0
        yield model(randn(4, 4))
        yield model(randn(4, 4), power=2)
        yield model(randn(8, 4))
        model.flag.data.fill_(False)
        yield model(randn(8, 4))
        model.b = nn.Linear(6, 3).double()
        yield model(randn(8, 4))
        with monkeypatch.context() as patch:
            patch.delattr("millrace._parallel.routing.conversions.convert_call")
            model.unread += 1
            table.data.mul_(2)
            model.load_state_dict({k: v.clone() for k, v in model.state_dict().items()}, assign=True)
            yield descend(model, model(randn(7, 4)).sum())

    assert_same_script(script)


def test_a_number_that_always_changes_pauses_conversion():
    def script(wrap):
        model = wrap(Net(lambda self, x: self.b(self.a(x) * self.temperature)))
        for model.temperature in range(1, 15):
            yield model(randn(4, 4))

    with pytest.warns(UserWarning, match="model.temperature changes"):
        assert assert_same_script(script, train=None)[0].native_share == 0.5


def _append(self, x):
    self.seen.append(x.sum())
    return x * len(self.seen)


FALLBACKS = {
    "reads a tensor's value": lambda self, x: x if x.sum() > 0 else -x,
    "changes model.seen": _append,
    "changes an argument": lambda self, x: x.relu_(),
    "random module": lambda self, x: x * random.random(),
    "prints": lambda self, x: print("called") or x,
}


@pytest.mark.parametrize("reason", FALLBACKS)
def test_what_does_not_convert_runs_in_python_and_is_reported_once(reason, capsys):
    def script(wrap):
        random.seed(0)
        model = wrap(Net(lambda self, x: self.b(self.a(FALLBACKS[reason](self, x))), seen=[]))
        for x in randn(3, 5, 4):
            yield descend(model, model(x).sum())
            yield x
        yield capsys.readouterr().out.count("called")

    with pytest.warns(UserWarning, match=rf"in Python.*% of the FLOPs.*{reason}") as caught:
        (explanation,) = assert_same_script(script, train=None)
    assert len(caught) == 1 and explanation.native_share == 1
    assert reason in explanation.fallbacks[""] and reason in str(explanation)
    with pytest.raises(millrace.Error, match=rf'train\["fallback"\].*{reason}'):
        assert_same_script(script)


def test_objects_and_attributes_are_results():
    def forward(self, x):
        hidden = self.a(x)
        self.penalty = hidden.square().mean() + self.a.weight.abs().sum()
        return torch.distributions.Normal(self.b(hidden), self.c.bias.exp()), hidden.squeeze().shape

    def script(wrap):
        model = wrap(Net(forward))
        for size in (6, 5, 1):
            policy, shape = model(randn(size, 4))
            yield descend(model, model.penalty - policy.log_prob(policy.sample()).mean())
            yield list(shape)

    assert_ran_on(assert_same_script(script, REPLICAS)[0], REPLICAS)


def batch_norm_script(wrap):
    model = wrap(mlp(nn.BatchNorm1d(6)))
    for size in (8, 3, 2):
        loss = model(randn(size, 4)).square().sum()
        loss.backward(retain_graph=True)
        yield descend(model, loss)
    with torch.no_grad():
        yield model(randn(8, 4))
    with pytest.raises(ValueError, match="more than 1 value"):
        model(randn(1, 4))
    model[1].num_batches_tracked.clamp_(max=4)  # PyTorch counts the call that failed
    yield model.eval()(randn(8, 4))


def test_batch_norm_sees_the_whole_batch_unless_the_layout_divides_it():
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        assert_same_script(batch_norm_script, None)
    layout = {"stages": 2, "microbatches": 2}
    model, x = millrace.parallelize(mlp(nn.BatchNorm1d(6)), parallel=layout, train=STRICT), randn(8, 4)
    with pytest.warns(UserWarning, match="batch norm uses each part's statistics") as caught:
        found = [model(x), model(x[:3])]
    assert len(caught) == 1 and model[1].num_batches_tracked == 2
    millrace.release(model)
    torch.testing.assert_close(found, [torch.cat([model(x[:4]), model(x[4:])]), model(x[:3])])


def test_samples_that_meet_are_not_divided():
    def script(wrap):
        model = wrap(Net(lambda self, x: self.b(self.a(x).softmax(0))))
        yield descend(model, model(randn(8, 4)).square().sum())

    with pytest.warns(UserWarning, match="not divided.*combines different samples"):
        assert assert_same_script(script, REPLICAS)[0].replicas == 1


@pytest.mark.filterwarnings("ignore:millrace.*create_graph")
def test_draws_follow_manual_seed_and_are_reused_by_a_repeated_call():
    model, x = millrace.parallelize(mlp(nn.Dropout(0.5)), parallel=STAGES), randn(8, 4)

    def seeded(seed):
        torch.manual_seed(seed)
        return model(x)

    assert torch.equal(seeded(1), seeded(1)) and not torch.equal(seeded(1), seeded(2))
    assert not torch.equal(model(x), model(x))
    loss, weights = seeded(1).square().sum(), list(model.parameters())
    first = torch.autograd.grad(loss, weights, retain_graph=True)
    torch.testing.assert_close(torch.autograd.grad(loss, weights, retain_graph=True), first)
    torch.testing.assert_close(torch.autograd.grad(loss, weights, create_graph=True), first)


@pytest.mark.parametrize("use_reentrant", [False, True])
def test_checkpoints_inside_and_around_the_model(use_reentrant):
    def script(wrap):
        model = wrap(Net(lambda self, x: checkpoint(self.b, self.a(x), use_reentrant=use_reentrant)))
        x = randn(6, 4).requires_grad_()
        yield descend(model, checkpoint(model, x, use_reentrant=use_reentrant).square().sum())
        yield x.grad

    assert "activation checkpointing" in str(assert_same_script(script)[0])


def test_submodules_that_the_loop_calls_itself():
    def script(wrap):
        model = wrap(nn.ModuleDict({"encoder": mlp(outputs=4), "heads": nn.ModuleList([mlp()])}))
        yield descend(model, model.heads[0](model.encoder(randn(6, 4))).square().sum())

    assert_ran_on(assert_same_script(script)[0], STAGES)


def test_large_logits_have_the_calls_weights_whenever_they_are_read(monkeypatch):
    monkeypatch.setattr(deferred, "LARGE_BYTES", 0)
    kinds = []

    def forward(self, x, y):
        logits = self.head(self.a(x))
        return F.cross_entropy(logits, y), logits

    def script(wrap):
        model = wrap(Net(forward, head=nn.Linear(6, 40)))
        batch = randn(32, 4), torch.arange(32)
        loss, old = model(*batch)
        yield descend(model, loss)
        loss, logits = model(*batch)
        yield descend(model, loss + logits.mul_(2).square().mean())
        model.head.weight.data.zero_()
        yield from (old, old.tolist(), old.detach().numpy(), old.argmax(1))
        kinds.append((type(old), type(logits), type(model(*batch)[1])))

    assert_same_script(script)
    assert kinds[1] == (deferred.DeferredTensor, deferred.DeferredTensor, torch.Tensor)


@pytest.mark.filterwarnings("ignore:millrace.*an argument is a")
def test_a_language_models_cache_generation_and_files(tmp_path):
    def script(wrap):
        case = ARCHITECTURES["gpt2"]()
        model, batch = wrap(case.model), case.batch(4, 7, 0)
        output = model(**batch, use_cache=True, output_hidden_states=True)
        yield descend(model, output.loss)
        yield from output.hidden_states
        with torch.no_grad():
            yield model(batch["input_ids"][:, :1], cache=output.cache).logits
        for _ in range(2):
            model.gradient_checkpointing_enable()
            yield descend(model, model(**batch).loss)
        yield model.eval().generate(batch["input_ids"][:1], max_new_tokens=3, pad_token_id=0)
        safetensors.torch.save_model(model, tmp_path / "weights")
        yield {key: value.clone() for key, value in safetensors.torch.load_file(tmp_path / "weights").items()}

    (explanation,) = assert_same_script(script, train=None, tolerance=1e-5)
    assert_ran_on(explanation, STAGES)
    assert explanation.conversions == 2


def count_threads(at_most):
    """A joined thread stays listed for a moment."""
    deadline = time.monotonic() + 10
    while (count := len(os.listdir("/proc/self/task"))) > at_most and time.monotonic() < deadline:  # noqa: PTH208
        time.sleep(0.01)
    return count


@pytest.mark.parametrize("ending", ["release", "drop"])
def test_the_workers_end_and_a_pending_call_still_differentiates(ending):
    model, x = mlp(), randn(6, 4).requires_grad_()
    (expected,), attributes = torch.autograd.grad(model(x).sum(), x), [set(vars(m)) for m in model.modules()]
    threads = torch.get_num_threads()
    own_threads = STAGES | {"threads": 2}  # with one each, the stages may run on the script's
    output = millrace.parallelize(model, parallel=own_threads, train=STRICT)(x)
    assert torch.get_num_threads() == threads
    running = count_threads(1 << 30)
    if ending == "release":
        millrace.release(model)
        assert [set(vars(module)) for module in model.modules()] == attributes
    else:
        del model
    assert count_threads(running - 2) <= running - 2
    torch.testing.assert_close(torch.autograd.grad(output.sum(), x)[0], expected)


def test_activations_are_freed_with_their_graph():
    model = millrace.parallelize(Net(two_heads), parallel=STAGES, train=STRICT)
    model(randn(6, 4))
    with contextlib.ExitStack() as stack:
        gc.disable()
        stack.callback(gc.enable)
        output = model(randn(6, 4))
        call = weakref.ref(output["b"].grad_fn.call)
        del output
        assert call() is None


def test_a_conversion_does_not_disturb_another_thread(monkeypatch):
    models = mlp(), mlp(nn.Softsign(), outputs=11)  # no stored trace may serve the second
    ready, converting = (millrace.parallelize(each, parallel=STAGES, train=STRICT) for each in models)
    x, found, original = randn(6, 4), [], Recorder.__exit__
    expected = ready(x)

    def other():
        print(torch.manual_seed(0))
        found.append(ready(x))

    def end_recording(*args):
        monkeypatch.setattr(Recorder, "__exit__", original)
        (thread := threading.Thread(target=other)).start()
        thread.join(120)
        return original(*args)

    monkeypatch.setattr(Recorder, "__exit__", end_recording)
    converting(x)
    torch.testing.assert_close(found, [expected])


def test_threads_may_call_at_once():
    model, inputs, found = mlp(), randn(4, 6, 4), {}
    expected = {index: model(x) for index, x in enumerate(inputs)}
    millrace.parallelize(model, parallel=STAGES, train=STRICT)
    threads = [threading.Thread(target=lambda i=i: found.update({i: model(inputs[i])})) for i in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(120)
    torch.testing.assert_close(found, expected)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"parallel": {"stages": 2, "schedule": "pipedream"}}, r'parallel\["schedule"\].*Trainer'),
        ({"parallel": {"replicas": 2, "shard": "zero-1"}}, r'parallel\["shard"\].*Trainer'),
        ({"parallel": {"replicas": 2, "rule": "easgd"}}, r'parallel\["rule"\].*Trainer'),
        ({"parallel": {"stage": 2}}, "stages"),
        ({"parallel": {"stages": 0}}, r'parallel\["stages"\]'),
        ({"train": {"clip_norm": 1.0}}, r'train\["clip_norm"\].*Trainer'),
        ({"train": {"fallback": "never"}}, r'train\["fallback"\]'),
        ({"processes": 0}, "processes"),
    ],
)
def test_rejected_options_leave_the_model_alone(options, message):
    model = mlp()
    with pytest.raises(millrace.Error, match=message):
        millrace.parallelize(model, **options)
    with pytest.raises(millrace.Error, match="not parallelized"):
        millrace.explain(model)


SCHEDULE = {"calls": 0, "strength": 1.0}


@torch.library.custom_op("call_tests::counted", mutates_args=())
def counted(x: torch.Tensor) -> torch.Tensor:
    SCHEDULE["calls"] += 1
    return x * SCHEDULE["calls"]


@torch.library.custom_op("call_tests::reversal", mutates_args=())
def reversal(x: torch.Tensor) -> torch.Tensor:
    return x.clone()


@pytest.mark.filterwarnings("ignore:millrace")
@pytest.mark.parametrize("op", [counted, reversal], ids=["kernel", "gradient"])
def test_a_registered_operator_follows_its_variables(op):
    op.register_fake(lambda x: torch.empty_like(x))
    op.register_autograd(lambda ctx, gradient: -SCHEDULE["strength"] * gradient)

    def script(wrap):
        SCHEDULE.update(calls=0, strength=1.0)
        model = wrap(Net(lambda net, x: net.b(op(net.a(x)))))
        for x in randn(2, 5, 4):
            yield descend(model, model(x).sum())
            SCHEDULE["strength"] += 1

    (ran,) = assert_same_script(script, {"workers": 1}, train=None)
    assert bool(ran.fallbacks) == (op is counted)
