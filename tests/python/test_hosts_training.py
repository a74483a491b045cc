"""A script gives the same result when worker processes hold most of its model."""

import copy
import functools
import inspect
import io
import json
import re
from collections import Counter

import pytest
import torch
from hosting import (
    HOSTS,
    LanguageModel,
    Traffic,
    assert_same_on_hosts,
    cluster,  # noqa: F401
    remote_devices,
    tokens,
    train_step,
    with_adapters,
)
from torch import nn
from torch.utils.checkpoint import checkpoint

import millrace
from millrace._parallel.calls.deferred import DeferredTensor
from millrace._remote.storage import RemoteStorage

pytestmark = pytest.mark.usefixtures("cluster")
in_python = pytest.mark.filterwarnings("ignore:millrace.*runs in Python")
WIDE = 256  # the weights are then far larger than a step's commands

OPTIMIZERS = {
    "adamw": torch.optim.AdamW,
    "fused": functools.partial(torch.optim.AdamW, fused=True),
    "foreach": functools.partial(torch.optim.AdamW, foreach=True),
    "adafactor": torch.optim.Adafactor,
    "momentum": functools.partial(torch.optim.SGD, lr=0.01, momentum=0.9, foreach=True),
}


def test_optimizers_with_clipping_and_accumulation():
    def script(wrap):
        model = LanguageModel()
        optimizers = [make(model.parameters()) for make in OPTIMIZERS.values()]  # made before the line
        wrap(model)
        for optimizer in 2 * optimizers:
            for _ in range(2):
                loss = model(tokens())[0]
                (loss / 2).backward()
            yield from (loss, nn.utils.clip_grad_norm_(model.parameters(), 0.5))
            optimizer.step()
            optimizer.zero_grad()
        if hasattr(model, "_compiled_call_impl") and model._compiled_call_impl:
            assert len(remote_devices(model.parameters())) == 2
            state = [each for own in optimizers[0].state.values() for each in own.values()]
            assert remote_devices(state) == remote_devices(model.parameters())
        with torch.no_grad():
            yield from model.eval()(tokens(3, 7))

    (explanation,) = assert_same_on_hosts(script)
    assert (explanation.native_share, explanation.stages) == (1, 4)


def all_optimizers():
    """Yields each of PyTorch's dense optimizers without a closure, in each of its implementations."""
    for name, kind in inspect.getmembers(torch.optim, inspect.isclass):
        if name not in ("Optimizer", "LBFGS", "SparseAdam"):
            known = inspect.signature(kind).parameters
            momentum = {"momentum": 0.9} if "momentum" in known else {}
            for keys in ({}, {"foreach": True}, {"fused": True}, {"fused": True, "lr": torch.tensor(1e-3)}):
                if keys.keys() <= known.keys():
                    yield functools.partial(kind, **keys, **momentum)


def test_no_optimizer_moves_weights_or_gradients(cluster, monkeypatch):  # noqa: F811
    traffic, moved = Traffic(cluster, monkeypatch), Counter()

    def script(wrap):
        model = wrap(LanguageModel(width=128))  # Muon's work is cubic in the width
        model(tokens())[0].backward()
        weights = [block.up.weight for block in model.blocks]
        for make in all_optimizers():
            before, optimizer = traffic.tensor_bytes, make(weights)
            optimizer.step()
            optimizer.step()
            yield torch.tensor([each.norm().item() for each in weights])  # waits for the updates
            moved[repr(make)] += traffic.tensor_bytes - before
            yield from (torch.tensor(each[0].tolist()) for each in weights)

    assert_same_on_hosts(script)
    assert {make: size for make, size in moved.items() if not 0 < size < 10_000} == {}


def test_the_scripts_own_loss_and_logits_that_are_read_after_the_update(monkeypatch):
    monkeypatch.setattr("millrace._parallel.calls.deferred.LEAST_FLOPS", 0)

    def script(wrap):
        model = wrap(LanguageModel())
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        loss, logits = model(tokens())
        loss.backward()
        optimizer.step()
        yield logits
        for _ in range(2):
            model(tokens())[1].sin().mean().backward()
            optimizer.step()

    assert_same_on_hosts(script)


class Caching(LanguageModel):
    def forward(self, tokens):
        states = [self.embedding(tokens)]
        for block in self.blocks:
            states.append(block(states[-1]))
        return self.head(states[-1]), states[1:3]


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_an_evaluations_cache_is_computed_only_if_it_is_kept(cluster, monkeypatch, mode):  # noqa: F811
    monkeypatch.setattr("millrace._parallel.calls.deferred.LEAST_FLOPS", 0)
    kinds, clones, clone = [], [], RemoteStorage.clone
    monkeypatch.setattr(RemoteStorage, "clone", lambda self: clones.append(self) or clone(self))

    def script(wrap):
        model = wrap(Caching(blocks=3))
        with mode():
            outputs = [model(tokens()) for _ in range(2)]
        kinds[:] = map(type, (outputs[0][0], *outputs[0][1]))
        with torch.no_grad():
            torch._foreach_mul_(list(model.parameters()), 0.5)
        for logits, cache in outputs:
            yield from (logits, *cache)

    assert_same_on_hosts(script)
    assert kinds == [torch.Tensor, DeferredTensor, DeferredTensor] and not clones


def test_adapters_added_after_the_line_stay_with_the_script(cluster, monkeypatch):  # noqa: F811
    def script(wrap):
        model = with_adapters(wrap(LanguageModel(width=WIDE)).to(torch.float32).to(torch.float64))
        optimizer = torch.optim.AdamW(each for each in model.parameters() if each.requires_grad)
        yield from (train_step(model, optimizer) for _ in range(2))
        assert not remote_devices(each for each in model.parameters() if each.requires_grad)
        model.blocks[2].up.a.weight.data.mul_(2)  # which no version counter shows
        yield train_step(model, optimizer)
        traffic = Traffic(cluster, monkeypatch)
        torch.save(model.state_dict(), io.BytesIO())
        assert traffic.bytes < 1000

    (explanation,) = assert_same_on_hosts(script)
    assert "the trained weights stay with the script" in str(explanation)


@pytest.mark.parametrize("is_made_first", [False, True])
def test_a_moving_average_ends_up_beside_the_weights(cluster, monkeypatch, is_made_first):  # noqa: F811
    def script(wrap):
        model = LanguageModel(width=WIDE)
        average = torch.optim.swa_utils.AveragedModel(
            model if is_made_first else wrap(model),
            multi_avg_fn=torch.optim.swa_utils.get_ema_multi_avg_fn(0.9),
        )
        optimizer = torch.optim.SGD((wrap(model) if is_made_first else model).parameters(), 0.01)
        for _ in range(5):
            train_step(model, optimizer)
            traffic = Traffic(cluster, monkeypatch)
            average.update_parameters(model)
        assert traffic.bytes < 50_000
        trained = copy.deepcopy(model.state_dict())
        for name, tensor in model.state_dict().items():  # the swap of many libraries
            tensor.copy_(average.module.state_dict()[name])
        yield from model(tokens())
        model.load_state_dict(trained)
        yield from average(tokens())

    assert_same_on_hosts(script)


def test_saving_and_resuming(cluster, monkeypatch, tmp_path):  # noqa: F811
    def script(wrap):
        model = wrap(LanguageModel(width=WIDE))
        optimizer = torch.optim.AdamW(model.parameters())
        train_step(model, optimizer)
        torch.save([model.state_dict(), optimizer.state_dict()], tmp_path / "state.pt")
        weights, state = torch.load(tmp_path / "state.pt", mmap=True, weights_only=True)
        assert {type(each) for each in weights.values()} == {torch.Tensor}
        assert weights["head.weight"].data_ptr() == weights["embedding.weight"].data_ptr()
        resumed = wrap(LanguageModel(width=WIDE))
        optimizer = torch.optim.AdamW(resumed.parameters())
        resumed.load_state_dict(weights)
        optimizer.load_state_dict(state)
        yield train_step(resumed, optimizer)
        traffic = Traffic(cluster, monkeypatch)
        yield train_step(resumed, optimizer)
        assert traffic.bytes < 100_000
        (tmp_path / "state.pt").unlink()

    assert_same_on_hosts(script)


def test_unfreezing_and_a_reference_model():
    def script(wrap):
        model = wrap(with_adapters(LanguageModel()))
        reference = wrap(copy.deepcopy(model).requires_grad_(False))
        optimizer = torch.optim.AdamW(model.parameters())
        for step in range(4):
            if step == 2:
                model.requires_grad_(True)
            optimizer.zero_grad()
            loss = (model(batch := tokens())[1] - 0.5 * reference(batch)[1]).square().mean()
            loss.backward()
            optimizer.step()
            yield loss

    assert_same_on_hosts(script)


@pytest.mark.parametrize("has_adapters", [True, False])
def test_freezing_weights_for_some_calls_moves_nothing(cluster, has_adapters):  # noqa: F811
    def script(wrap):
        model, epochs = wrap(LanguageModel()), []
        trained = [
            p for p in (with_adapters(model) if has_adapters else model).parameters() if p.requires_grad
        ]
        optimizer = torch.optim.SGD(trained, 0.1)
        for step in range(6):
            frozen = [each for index, each in enumerate(trained) if (index % 3 == 0) == step % 2]
            for each in trained:
                each.requires_grad_(has_adapters or all(each is not other for other in frozen))
            loss = model(tokens())[1].sin().mean()
            with torch.no_grad():  # as for DPO's reference
                flags = [each.requires_grad for each in trained]
                yield model.requires_grad_(False)(tokens())[0]
                list(map(torch.Tensor.requires_grad_, trained, flags))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            epochs.append(cluster.epoch)
        assert len(set(epochs[0 if has_adapters else 2 :])) == 1

    assert_same_on_hosts(script)


def printing(block, hidden):
    print(end="")
    return block(hidden)


@in_python
def test_a_model_that_converts_only_in_blocks():
    def script(wrap):
        model = wrap(LanguageModel(run_block=printing))
        optimizer = torch.optim.AdamW(model.parameters())
        yield from (train_step(model, optimizer) for _ in range(3))

    (explanation,) = assert_same_on_hosts(script, train=None)
    assert explanation.stages >= 3 and explanation.native_share > 0.8


class Branching(nn.Module):
    def __init__(self, block):
        super().__init__()
        self.block = block

    def forward(self, x):
        return self.block(x) if x.abs().sum() > 0 else x


class ConvertsWithoutGradients(Branching):
    def forward(self, x):
        return super().forward(x) if torch.is_grad_enabled() else self.block(x)


def twice_with_dropout(block, hidden):
    return block.dropout(printing(block, block(hidden).sin()))


def checkpointed(run, *reentrant):
    """The last checkpoint is the outermost."""
    for flag in reentrant:
        run = functools.partial(checkpoint, run, use_reentrant=flag)
    return run


@in_python
@pytest.mark.parametrize(
    ("run", "around_block", "nested"),
    [
        (nn.Module.__call__, None, []),
        (twice_with_dropout, None, [(False, True), (True, False)]),
        (nn.Module.__call__, Branching, []),
        (printing, ConvertsWithoutGradients, [(True, True)]),
    ],
    ids=["whole", "blocks", "nothing", "blocks without gradients"],
)
def test_checkpointing_repeats_dropout(run, around_block, nested):
    gradients = []
    for reentrant in [(), (False,), (True,), *nested]:
        torch.manual_seed(0)
        model = LanguageModel(blocks=3, dropout=0.3, run_block=checkpointed(run, *reentrant))
        if around_block:
            model.blocks = nn.ModuleList(map(around_block, model.blocks))
        millrace.parallelize(model, hosts=HOSTS)
        loss = model(tokens())[0]
        loss.backward(retain_graph=True)
        loss.backward()
        gradients.append([each.grad for each in model.parameters()])
        assert remote_devices(gradients[-1])
        millrace.release(model)
    for other in gradients[1:]:
        torch.testing.assert_close(other, gradients[0])


@in_python
@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_python_waits_at_most_twice_per_host_and_moves_no_frozen_weight(cluster, monkeypatch, mode):  # noqa: F811
    def script(wrap):
        model = wrap(with_adapters(LanguageModel(width=WIDE, run_block=lambda block, x: block(x))))
        model.register_forward_pre_hook(lambda module, args: None)
        with mode(), torch.nn.modules.module.register_module_forward_hook(lambda *args: None):
            yield from model(tokens(1, 2))
            traffic = Traffic(cluster, monkeypatch)
            logits = model(tokens(1, 3))[1]
        assert type(logits) is torch.Tensor
        assert traffic.waits <= 2 * len(cluster.links) and traffic.bytes < 100_000
        yield logits

    assert_same_on_hosts(script, train=None)


def test_the_summary_names_each_host_and_a_small_batch(capsys):
    model = millrace.parallelize(LanguageModel(), hosts=HOSTS, parallel={"memory_bytes": 1e9})
    model(tokens(2))[0].backward()
    text = capsys.readouterr().out
    rows = re.findall(
        r"host +localhost \(process (\d)\): (.*); [\d.]+ kB of 1.0 GB; sends ([\d.]+) kB per step", text
    )
    assert [process for process, *_ in rows] == ["0", "1", "2"], text
    assert rows[0][1].startswith("embedding") and rows[0][1].endswith("head")
    # Activations and gradients of 2 x 5 x 8 doubles. The script also sends the inputs.
    assert [sent for *_, sent in rows] == ["1.4", "1.3", "1.3"]
    assert "a batch of 2 samples is too small to fill the pipeline" in text and "sending weights" in text
    assert rows[1][1] in str(millrace.explain(model))
    millrace.release(model)


def test_a_model_that_cannot_fit_says_so():
    size = sum(each.nbytes for each in LanguageModel(width=WIDE).parameters())
    with pytest.raises(millrace.Error, match=r"localhost .* would need .* for the weights"):
        millrace.parallelize(LanguageModel(width=WIDE), hosts=HOSTS, parallel={"memory_bytes": size / 4})
    model = millrace.parallelize(LanguageModel(width=WIDE), hosts=HOSTS, parallel={"memory_bytes": size})
    with pytest.raises(millrace.Error, match=r"would need .* for training") as raised:
        model(tokens())
    assert raised.value.code == "out-of-memory"
    assert with_adapters(model)(tokens())[0].isfinite()
    millrace.release(model)


def test_a_boundary_codec_changes_the_loss_slightly():
    losses = []
    for keys in ({}, {"boundary_codec": "fp16"}):
        torch.manual_seed(0)
        model = millrace.parallelize(LanguageModel().float(), hosts=HOSTS, parallel=keys)
        losses.append(model(tokens())[0].item())
        millrace.release(model)
    assert losses[0] != losses[1] == pytest.approx(losses[0], rel=1e-2)


def test_ada_top_k_compresses_only_the_slow_link_and_its_worker_warns_the_script(tmp_path):
    slow = {"from": 1, "to": 2, "bandwidth_bytes_per_s": 1e5}
    cluster_file = tmp_path / "cluster.json"
    cluster_file.write_text(
        json.dumps({"level": [{"size": 3, "bandwidth_bytes_per_s": 1e9}], "link": [slow]})
    )
    keys = {"boundary_codec": "ada-top-k", "cluster": str(cluster_file)}
    model = millrace.parallelize(LanguageModel().float(), hosts=HOSTS, parallel=keys)
    with pytest.warns(match="of the signal between stages 1 and 2") as caught:
        for _ in range(2):
            model(tokens())[0].backward()
    assert len(caught) == 1
    millrace.release(model)
