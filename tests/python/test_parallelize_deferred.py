"""Outputs beside a loss, which are computed only if they are read."""

import copy
import pickle

import numpy
import pytest
import safetensors.torch
import torch
from parallelizing import REPLICAS, STRICT, Net, assert_same_script, descend, mlp, randn
from torch import nn
from torch.nn import functional as F

import millrace
from millrace import _native
from millrace._parallel.calls import deferred
from millrace._parallel.calls.deferred import DeferredTensor
from millrace._parallel.workers.threads import ThreadCall

needs_hook = pytest.mark.skipif(
    _native.Snapshot.unwatchable_bytes({"x": torch.ones(1)}) > 0, reason="this PyTorch has no hook for writes"
)


@pytest.fixture(autouse=True)
def defers_small_calls(monkeypatch, tmp_path_factory):
    monkeypatch.setattr(deferred, "LEAST_FLOPS", 0)
    monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path_factory.getbasetemp() / "deferred"))


def tag(self, x, labels):
    keys = self.a(x)
    logits = self.b(self.dropout(keys.tanh()))
    return F.cross_entropy(logits.flatten(0, 1), labels.flatten()), logits, keys.transpose(1, 2)


def tagger(dropout=0.0):
    model = Net(tag, dropout=nn.Dropout(dropout))
    model.a.requires_grad_(False)
    labels = torch.randint(3, (4, 5)).masked_fill(torch.eye(4, 5, dtype=torch.bool), -100)
    return model, (randn(4, 5, 4), labels)


WRITES = {
    "fused optimizer": lambda model: torch.optim.AdamW(model.parameters(), 0.1, fused=True).step(),
    "data": lambda model: [p.data.mul_(2) for p in model.parameters()],
    "numpy": lambda model: model.a.weight.numpy().fill(1),
    "dtype": lambda model: model.float().double(),
    "shared memory": lambda model: model.share_memory().a.weight.zero_(),
}


@pytest.mark.parametrize("write", WRITES)
def test_outputs_have_the_values_of_their_call(write):
    kinds = []

    def script(wrap):
        model, batch = tagger()
        loss, logits, keys = wrap(model)(*batch)
        loss.backward()
        yield model(*batch)[0]
        WRITES[write](model)
        batch[0].add_(1)
        yield from (keys.stride(), copy.deepcopy(keys), pickle.loads(pickle.dumps(keys)), logits)
        yield from (keys.unsqueeze_(0).shape, keys, torch.from_dlpack(keys))
        kinds[:] = map(type, (logits, keys, *model(*batch)[1:]))

    assert_same_script(script, REPLICAS)
    assert kinds == [DeferredTensor, DeferredTensor, torch.Tensor, torch.Tensor]


def test_an_output_feeds_another_model_and_is_differentiated():
    def script(wrap):
        (model, batch), head = tagger(), wrap(mlp(inputs=3))
        loss, logits, _ = wrap(model)(*batch)
        yield descend(model, loss + head(logits).square().mean())

    assert_same_script(script, REPLICAS)


def test_a_read_repeats_the_dropout_mask_without_the_workers():
    model, batch = tagger(dropout=0.5)
    loss, logits, _ = millrace.parallelize(model, parallel=REPLICAS, train=STRICT)(*batch)
    descend(model, loss)
    millrace.release(model)
    with torch.inference_mode(), torch.autocast("cpu"):
        logits.sum()
    assert isinstance(logits, DeferredTensor)
    torch.testing.assert_close(F.cross_entropy(logits.flatten(0, 1), batch[1].flatten()), loss)


@pytest.mark.parametrize("kept", [0, 1], ids=["losses", "logits"])
def test_collecting_outputs_does_not_collect_copies_of_the_weights(kept):
    model, batch = tagger()
    millrace.parallelize(model, parallel=REPLICAS, train=STRICT)
    collected = []
    for _ in range(40):
        output = model(*batch)
        descend(model, output[0])
        collected.append(output[kept])
    assert isinstance(output[1], DeferredTensor) == (kept == 0)


def test_microbatches_get_similar_numbers_of_labelled_rows(monkeypatch):
    sizes, run = [], ThreadCall.run
    monkeypatch.setattr(ThreadCall, "run", lambda self, *args: sizes.append(self.sizes) or run(self, *args))
    model, (x, labels) = tagger()
    labels[1:, 1:] = -100
    expected = model(x, labels)[0]
    loss = millrace.parallelize(model, parallel=REPLICAS, train=STRICT)(x, labels)[0]
    torch.testing.assert_close(loss, expected)
    assert sizes == [[1, 3]]


@needs_hook
def test_only_written_weights_are_copied_and_none_moves():
    model = nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 64))
    safetensors.torch.save_model(model, "weights")
    model.load_state_dict(safetensors.torch.load_file("weights"), assign=True)
    model[0].requires_grad_(False)
    tensors, before = dict(model.state_dict()), copy.deepcopy(model.state_dict())
    addresses = [tensor.data_ptr() for tensor in tensors.values()]
    snapshot = _native.Snapshot(tensors, set())
    descend(model, millrace.parallelize(model, parallel=REPLICAS, train=STRICT)(torch.randn(64, 64)).sum())
    torch.testing.assert_close(
        snapshot.copies(), {name: before[name] for name in ("1.weight", "1.bias")}, atol=0, rtol=0
    )
    assert [tensor.data_ptr() for tensor in tensors.values()] == addresses


@needs_hook
def test_a_write_through_an_earlier_array_is_survived():
    model, batch = tagger()
    exported, imported = model.a.weight.numpy(), randn(6).numpy()
    model.a.bias.data = torch.from_numpy(imported)
    expected = model(*batch)[1]
    millrace.parallelize(model, parallel=REPLICAS, train=STRICT)
    first, second = model(*batch)[1], model(*batch)[1]
    exported += 1
    torch.testing.assert_close(first + 0, expected)
    imported += 1
    torch.testing.assert_close(second + 0, expected)


def test_a_write_to_a_shared_file_is_survived(tmp_path):
    def script(wrap):
        model, batch = tagger()
        path = str(tmp_path / "bias")
        own, other = (torch.from_file(path, True, 6, dtype=torch.float64) for _ in range(2))
        model.a.bias.data = own.zero_()
        logits = wrap(model)(*batch)[1]
        other += 1
        yield logits

    assert_same_script(script, REPLICAS)


EXPORTS = {
    "numpy": lambda weight: weight.numpy(),
    "dlpack": lambda weight: numpy.from_dlpack(weight[1:]),
    "tensor": torch.from_dlpack,
}


@pytest.mark.parametrize("processes", [1, 2])
def test_a_write_through_exported_memory_is_survived(processes, monkeypatch):
    def script(wrap):
        model, batch = tagger()
        weights = [each.detach() for each in (model.a.weight, model.a.bias, model.b.weight)]
        earlier = [export(each) for export, each in zip(EXPORTS.values(), weights, strict=True)]
        wrap(model)
        exports = [*EXPORTS.values(), lambda weight: torch.from_dlpack(torch.to_dlpack(weight))]
        for export in [None, *exports]:
            arrays = [export(model.b.bias.detach())] if export else earlier
            logits = model(*batch)[1]
            for each in arrays:
                each[-1] += 1
            del arrays, each
            yield logits.abs()

    monkeypatch.setattr(deferred.Deferral, "choose", choose_logits)
    assert_same_script(script, processes=processes)


def choose_logits(self, *_):
    """Defers them also after they have been read."""
    return (self._computation.trace.outputs[1],)


def test_an_output_outlasts_the_return_of_the_weights_from_shared_memory():
    model, batch = tagger()
    expected = model(*batch)[1]
    logits = millrace.parallelize(model, parallel=REPLICAS, train=STRICT, processes=2)(*batch)[1]
    millrace.release(model)
    model.a.weight.zero_()
    assert isinstance(logits, DeferredTensor)
    torch.testing.assert_close(logits + 0, expected)


def test_views_of_an_output_are_deferred_with_it():
    def with_views(self, x, labels):
        loss, logits, _ = tag(self, x, labels)
        return loss, logits, logits[:, 1], *logits.unbind(2)

    kinds = []

    def script(wrap):
        model, batch = tagger()
        model.function = with_views
        loss, logits, *views = wrap(model)(*batch)
        kinds[:] = {type(each) for each in (logits, *views)}
        descend(model, loss)
        logits /= 2
        views[0].add_(1)
        yield from (logits, views[0], views[0].stride())

    assert_same_script(script, REPLICAS)
    assert kinds == [DeferredTensor]
