"""Replicas that each own a slice of a large weight give the script's own results."""

import copy
import ctypes
import gc
import io
import json
from functools import partial

import pytest
import torch
from hosting import (
    HOSTS,
    LanguageModel,
    assert_same_on_hosts,
    cluster_of,
    kill_worker,
    tokens,
    train_step,
    worker_processes,
)
from torch import nn
from torch.optim import SGD, Adafactor, AdamW, RMSprop
from training import FULL, combinations

import millrace
from millrace._parallel.routing.attachment import attachment_of
from millrace._remote.handle import Handle
from millrace._remote.slices import slicing_of


@pytest.fixture(scope="module")
def cluster():
    keeper = millrace.parallelize(nn.Linear(1, 1), hosts=HOSTS, verbose=False)
    yield cluster_of(keeper)
    gc.collect()  # a model that has lost weights cannot be released
    millrace.release(keeper)
    assert not worker_processes()


@pytest.fixture(scope="module")
def sliced(cluster, tmp_path_factory):
    """The keys under which three replicas divide the largest matrix of each layer."""
    path = tmp_path_factory.mktemp("slices") / "plan.json"
    model = millrace.parallelize(LanguageModel(blocks=2), hosts=HOSTS, parallel={"replicas": 3})
    model(tokens())[0].backward()
    plan = json.loads(millrace.explain(model).save_plan(path).read_text())
    millrace.release(model)
    path.write_text(json.dumps(plan | {"sliced_bytes": 512, "slice_shares": [1, 2, 1]}))
    return {"plan": str(path)}


def slice_devices(tensor):
    return [each.device.member for each in tensor.held.slices] if isinstance(tensor, Handle) else []


def is_placed(model):
    return attachment_of(model) is not None


def test_slices_cover_a_tensor_in_proportion_and_leave_out_empty_ones():
    found = slicing_of(1000, [("a", 1), ("b", 0), ("c", 3)])
    assert found == (("a", range(240)), ("c", range(240, 1000)))
    assert slicing_of(20, [("a", 1), ("b", 1)]) == slicing_of(1000, [("a", 0), ("b", 0)]) == ()


OPTIMIZERS = {
    "adamw": AdamW,
    "fused": partial(AdamW, fused=True),
    "foreach": partial(AdamW, foreach=True, amsgrad=True),
    "loop": partial(AdamW, foreach=False),
    "sgd": partial(SGD, momentum=0.9, nesterov=True, weight_decay=0.1),
    "rmsprop": partial(RMSprop, centered=True),
}


@pytest.mark.parametrize(("name", "calls"), combinations(FULL, OPTIMIZERS, [1, 2]))
def test_clipping_and_elementwise_updates_join_no_slices(name, calls, sliced, cluster):
    def script(wrap):
        model = wrap(LanguageModel(blocks=2))
        optimizer, joins = OPTIMIZERS[name](model.parameters(), 0.01), []
        for samples in (8, 8, 8, 2, 8):  # two samples leave a replica without a term
            optimizer.zero_grad(set_to_none=name != "sgd")
            for _ in range(calls):
                loss, _logits = model(tokens(samples))
                (loss / calls).backward()
            yield from (loss, nn.utils.clip_grad_norm_(model.parameters(), 0.5))
            yield model.head.weight.grad.square().sum()
            optimizer.step()
            joins.append(cluster.joins_of_slices)
        if is_placed(model):
            weight = model.head.weight
            assert joins[0] == joins[-1]
            state = [each for each in optimizer.state[weight].values() if each.dim()]
            assert all(slice_devices(each) == [0, 1, 2] for each in (weight, weight.grad, *state))
        yield from (each for state in optimizer.state.values() for each in state.values())

    assert_same_on_hosts(script, sliced)


def test_an_optimizer_that_needs_whole_matrices_gets_them_back_for_good(sliced, cluster):
    def script(wrap):
        model = wrap(LanguageModel(blocks=2))
        optimizer, joins, first = Adafactor(model.parameters(), 0.01), [], None
        for _ in range(8):
            model(tokens())[0].backward()
            first = model.head.weight.detach() * 1 if first is None else first  # has slices too
            yield from (train_step(model, optimizer), (model.head.weight - first).norm())
            joins.append(cluster.joins_of_slices)
        assert (joins[0] < joins[2]) == is_placed(model)
        assert joins[-3] == joins[-1] and not slice_devices(model.head.weight)

    assert_same_on_hosts(script, sliced)


def test_reads_writes_copies_and_checkpoints_between_steps(sliced, monkeypatch):
    monkeypatch.setattr("millrace._remote.placement._STEPS_WITH_JOINS", 100)

    def script(wrap):
        model = wrap(LanguageModel(blocks=2))
        optimizer, weight, file = AdamW(model.parameters(), 0.01), model.head.weight, io.BytesIO()
        edits = [
            lambda: torch.save([model.state_dict(), optimizer.state_dict()], file),
            lambda: weight[3].zero_(),
            lambda: weight.mul_(weight[0, 0].clone()),
            lambda: ctypes.memset(weight.data_ptr(), 0, 64),
            lambda: setattr(weight, "data", weight.data * 0.5),
            lambda: weight.add_(torch.arange(weight.shape[1])),
        ]
        for edit in edits:
            yield from (train_step(model, optimizer) for _ in range(2))
            earlier, (_, logits) = copy.deepcopy(weight), model(tokens())
            with torch.no_grad():
                edit()
                yield model(tokens())[0]
            yield from (logits, earlier.float().double(), weight.t() @ weight, weight.norm(dim=0))
            with torch.inference_mode():
                yield (weight.grad != 0).sum(dtype=torch.int32)
                weight.positive().mul_(0.9)
        file.seek(0)
        for each, state in zip((model, optimizer), torch.load(file), strict=True):
            each.load_state_dict(state)
        yield from (train_step(model, optimizer) for _ in range(2))
        assert slice_devices(weight) == ([0, 1, 2] if is_placed(model) else [])

    assert_same_on_hosts(script, sliced)


def test_a_moving_average_stays_in_slices(sliced):
    def script(wrap):
        model = LanguageModel(blocks=2)
        average = [each.detach().clone() for each in model.parameters()]
        optimizer = AdamW(wrap(model).parameters(), 0.01)
        for _ in range(8):
            yield train_step(model, optimizer)
            for own, weight in zip(average, model.parameters(), strict=True):
                own.lerp_(weight.detach(), 0.1)
        assert slice_devices(average[0]) == ([0, 1, 2] if is_placed(model) else [])
        yield from average

    assert_same_on_hosts(script, sliced)


@pytest.mark.parametrize(("bytes_per_s", "owners"), [(1e6, [0, 1, 2]), (1e12, [])])
def test_the_planner_slices_a_dominant_weight_if_links_limit_the_step(bytes_per_s, owners, cluster, tmp_path):
    text = f"[[level]]\nsize = 3\nbandwidth_bytes_per_s = {bytes_per_s}\n"
    (cluster_file := tmp_path / "cluster.toml").write_text(text)

    def script(wrap):
        layers = nn.Linear(4, 256), nn.Linear(256, 512), nn.Linear(512, 2)
        model = wrap(nn.Sequential(*(each for layer in layers for each in (layer, nn.Tanh()))).double())
        optimizer = AdamW(model.parameters(), 0.01)
        for _ in range(2):
            optimizer.zero_grad()
            (loss := model(torch.randn(3000, 4, dtype=torch.float64)).square().mean()).backward()
            optimizer.step()
            yield loss
        if is_placed(model):
            assert slice_devices(layers[1].weight) == owners and not slice_devices(layers[0].weight)

    assert_same_on_hosts(script, {"replicas": 3, "cluster": str(cluster_file)})


def test_losing_the_owner_of_a_slice_names_the_host(sliced):
    """It comes last, because it ends a worker of the module's cluster."""
    model = millrace.parallelize(LanguageModel(blocks=2), hosts=HOSTS, parallel=sliced)
    optimizer = AdamW(model.parameters(), 0.01)
    for _ in range(2):
        train_step(model, optimizer).item()
    kill_worker(-1)
    with pytest.raises(millrace.Error, match="the only copy of a tensor was on localhost"):
        train_step(model, optimizer)
    with pytest.raises(millrace.Error, match="the only copy"):
        model.head.weight.tolist()
