"""Gradients that stay on the workers between a step's calls, and those that are applied one step late."""

import copy
import json

import pytest
import torch
from hosting import (
    HOSTS,
    LanguageModel,
    assert_same_on_hosts,
    cluster,  # noqa: F401
    socket_bytes,
    tokens,
    with_adapters,
)
from torch import nn

import millrace
from millrace._parallel.routing.attachment import attachment_of
from millrace._parallel.workers.accumulation import PendingGradient

pytestmark = pytest.mark.usefixtures("cluster")
DELAY = {"schedule": "pipedream-2bw"}


def adamw(model):
    return torch.optim.AdamW((each for each in model.parameters() if each.requires_grad), 0.01)


def accumulate(model, calls=4, samples=1, length=5):
    for _ in range(calls):
        (model(tokens(samples, length))[0] / calls).backward()


@pytest.mark.parametrize("has_adapters", [False, True])
def test_backward_passes_run_behind_the_next_calls(has_adapters, tmp_path):
    kinds = set()

    def script(wrap):
        model = LanguageModel(width=64)
        model = wrap(with_adapters(model) if has_adapters else model)
        optimizer = adamw(model)
        for _ in range(3):
            accumulate(model, length=256)
            kinds.add(type(optimizer.param_groups[0]["params"][0].grad))
            yield nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            optimizer.zero_grad()
        accumulate(model, length=256)  # these are still pending when the model is compared and released

    (explanation,) = assert_same_on_hosts(script, {"recompute": "layer"})
    assert PendingGradient in kinds
    assert json.loads(explanation.save_plan(tmp_path / "plan.json").read_text())["pending_calls"] > 0
    assert "backward pass runs beside the next calls" in str(explanation)
    assert explanation.save_report(tmp_path / "report.html").stat().st_size


def test_gradients_cross_the_links_once_per_step():
    model = millrace.parallelize(LanguageModel(blocks=2, width=128), hosts=HOSTS, parallel={"replicas": 3})
    optimizer, size = adamw(model), sum(each.nbytes for each in model.parameters())
    for _ in range(3):
        before = socket_bytes()
        accumulate(model, calls=8, samples=3)
        optimizer.step()
        optimizer.zero_grad()
    assert size < socket_bytes() - before < 4.5 * size  # with 8 exchanges it would be over 12
    millrace.release(model)


def with_penalty(model, loss):
    (loss + model.norm.weight.square().sum()).backward()
    return []


def with_hook(model, loss):
    seen = []
    with model.norm.weight.register_hook(lambda gradient: seen.append(gradient.clone())):
        loss.backward()
    return seen


def of_some_inputs(model, loss):
    loss.backward(inputs=[model.norm.weight])
    return []


def twice(model, loss):
    loss.backward(retain_graph=True)
    loss.backward(torch.tensor(3.0, dtype=loss.dtype))
    return []


def frozen_meanwhile(model, loss):
    for part in (model.blocks[1], model):
        part.requires_grad_(False)
        loss.backward(retain_graph=True)
        part.requires_grad_(True)
    return []


def replacing_data(model, loss):
    loss.backward()
    model.norm.weight.grad.data = model.norm.weight.grad.data * 2
    return [copy.deepcopy(model.norm.bias.grad), model.blocks[1].up.weight.grad.tolist()]


@pytest.mark.parametrize("keys", [None, {"replicas": 3}], ids=str)
def test_other_ways_to_get_gradients_between_pending_calls(keys):
    def script(wrap):
        model = wrap(LanguageModel(blocks=3))
        optimizer = adamw(model)
        ways = [
            lambda _, loss: [loss.backward()],
            with_penalty,
            with_hook,
            of_some_inputs,
            twice,
            frozen_meanwhile,
            replacing_data,
        ]
        for way in [*ways, lambda model, loss: torch.autograd.grad(loss, list(model.parameters()))]:
            accumulate(model, 2, 6)
            yield from way(model, model(tokens(6))[0])
            accumulate(model, 1, 6)
            optimizer.step()
            optimizer.zero_grad(set_to_none=way is not twice)
        for _ in range(2):  # as Lightning does
            optimizer.step(lambda: (optimizer.zero_grad(), accumulate(model, 3, 6))[1])

    assert_same_on_hosts(script, keys)


@pytest.mark.filterwarnings("error:millrace.*cannot run the update")
def test_only_an_update_in_the_script_is_reported():
    class Fetching(torch.optim.SGD):
        def step(self):
            for each in self.param_groups[0]["params"]:
                each.data.copy_(torch.tensor(each.tolist()) / 2)

    model = millrace.parallelize(LanguageModel(blocks=3), hosts=HOSTS, train={"trained_weights": "workers"})
    optimizer, fetching = adamw(model), Fetching(model.parameters())
    for _ in range(2):
        optimizer.step(lambda: (accumulate(model, 1, 6), [each.tolist() for each in model.parameters()]))
    with pytest.warns(UserWarning, match="cannot run the update of Fetching"):
        fetching.step(), fetching.step()
    millrace.release(model)


def train_with_delay(model, calls, is_delayed_by_hand):
    """Returns the gradients' norms. By hand, each step's gradients are swapped with the previous step's."""
    torch.manual_seed(1)
    optimizer, norms, earlier = adamw(model), [], {}
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    for step in range(6):
        accumulate(model, calls, 6)
        for each in model.parameters() if is_delayed_by_hand else ():
            each.grad, earlier[each] = earlier.get(each), each.grad
        norms.append(float(nn.utils.clip_grad_norm_(model.parameters(), 0.5)))
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad(set_to_none=is_delayed_by_hand or step != 3)
        if step == 2:
            with torch.no_grad():
                norms.append(float(model(tokens())[0]))
    return norms


@pytest.mark.parametrize(
    ("keys", "calls", "has_adapters"),
    [
        ({}, 1, False),
        ({}, 3, True),
        ({"replicas": 3}, 1, True),
        ({"replicas": 3}, 2, False),
        ({"stages": 3}, 1, False),
        ({"plan": "auto"}, 1, False),
    ],
    ids=str,
)
def test_with_a_delay_each_step_applies_the_gradients_of_the_step_before(keys, calls, has_adapters):
    plain = with_adapters(LanguageModel(blocks=3)) if has_adapters else LanguageModel(blocks=3)
    model = millrace.parallelize(copy.deepcopy(plain), hosts=HOSTS, parallel=DELAY | keys)
    found = train_with_delay(model, calls, is_delayed_by_hand=False)
    assert "a resumed run drops one" in str(millrace.explain(model))
    assert attachment_of(model).runtime.workers.accumulation.steps == 6
    millrace.release(model)
    assert found == pytest.approx(train_with_delay(plain, calls, is_delayed_by_hand=True), abs=1e-9)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), atol=1e-9, rtol=0)


def test_a_delay_refuses_what_it_cannot_delay():
    def delayed(**options):
        return millrace.parallelize(LanguageModel(blocks=2, **options), hosts=HOSTS, parallel=DELAY)

    with pytest.raises(millrace.Error, match="hooks on its weights"):
        with_hook(model := delayed(), model(tokens())[0])
    with pytest.raises(millrace.Error, match="would run in Python"):
        delayed(run_block=lambda block, hidden: block(hidden) if hidden.sum() else hidden)(tokens())
    scaler = torch.amp.GradScaler("cpu")
    with pytest.raises(millrace.Error, match="GradScaler"):
        scaler.scale((model := delayed())(tokens())[0]).backward()
    with pytest.raises(millrace.Error, match="without a flush needs"):
        millrace.parallelize(LanguageModel(), parallel=DELAY)


@pytest.mark.parametrize("options", [{}, {"amsgrad": True, "maximize": True}], ids=str)
@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.AdamW])
def test_adam_is_one_operator_per_worker(kind, options, cluster, monkeypatch):  # noqa: F811
    plain = LanguageModel()
    weight = plain.blocks[0].get_parameter(
        next(n for n, p in plain.blocks[0].named_parameters() if p.dim() > 1)
    )
    weight.data = weight.data.t().contiguous().t()  # the fused kernel would ignore its strides
    model = millrace.parallelize(copy.deepcopy(plain), hosts=HOSTS, train={"trained_weights": "workers"})
    optimizers = {each: kind(each.parameters(), 0.01, weight_decay=0.1, **options) for each in (plain, model)}
    commands, send = [], cluster.send
    monkeypatch.setattr(
        cluster, "send", lambda link, command, *rest: send(link, commands.append(command) or command, *rest)
    )
    for batch in (tokens() for _ in range(3)):
        for each, optimizer in optimizers.items():
            each(batch)[0].backward()
            commands.clear()
            optimizer.step()
            optimizer.zero_grad()
    operators = [each["op"] for each in commands if each["do"] == "op"]
    assert sum("_fused_adam" in each for each in operators) == len(cluster.links) and len(operators) < 16
    millrace.release(model)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
