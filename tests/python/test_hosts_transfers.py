"""What crosses the links in a step: inputs, weights and gradients, as predicted and as traced."""

import json
import time
from collections import Counter

import pytest
import torch
from hosting import LanguageModel, cluster_of, socket_bytes, tokens
from parallelizing import assert_same_script
from torch import nn
from training import FULL, combinations

import millrace
from millrace._parallel.routing.attachment import attachment_of

FOUR = ["localhost"] * 4


@pytest.fixture(scope="module")
def cluster():
    keeper = millrace.parallelize(nn.Linear(1, 1), hosts=FOUR, verbose=False)
    yield cluster_of(keeper)
    millrace.release(keeper)


def transfers_of(cluster, work):
    start_s = time.monotonic()
    work()
    found = json.loads(cluster.transfers(time.monotonic() - start_s))["transfers"]
    return [each for each in found if each["content"] not in ("commands", "replies")]


def images(samples, levels):
    """Each channel has its own normalization."""
    return torch.randint(levels, (samples, 3, 32, 32)).double() / levels - torch.tensor([0.3, 0.4, 0.5]).view(
        3, 1, 1
    )


def classifier(width=2):
    layers = nn.Conv2d(3, 2, 4, stride=4), nn.Tanh(), nn.Flatten(), nn.Linear(128, width), nn.Tanh()
    return nn.Sequential(*layers, nn.Linear(width, 2)).double()


def descend(model, optimizer, loss):
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss


@pytest.mark.parametrize(
    ("replicas", "form"), combinations(FULL, [4, [3, 1], [1, 3]], ["coded", "raw"]), ids=str
)
def test_a_large_input_is_sent_once(cluster, replicas, form):
    levels, share = (256, 0.25) if form == "coded" else (10**6, 1)
    sent = []

    def script(wrap):
        model = wrap(classifier())
        optimizer = torch.optim.SGD(model.parameters(), 1e-2)
        for samples in (96, 96, 7, 2, 96):
            yield descend(model, optimizer, model(images(samples, levels)).square().mean())
        batch = images(192, levels)
        found = transfers_of(cluster, lambda: descend(model, optimizer, model(batch).square().mean()))
        sent.append(sum(each["bytes"] for each in found if each["content"] == "inputs") / batch.nbytes)
        with torch.no_grad():
            yield model(images(96, levels).to(memory_format=torch.channels_last))

    assert_same_script(script, {"replicas": replicas, "microbatches": 6}, hosts=FOUR)
    assert sent[-1] <= share and (sent[-1] > 0 or replicas == [1, 3])


def test_inputs_of_a_failed_call_do_not_reach_the_next(cluster):
    def forward(self, batch, classes):
        return nn.functional.embedding(classes, self.table).sum(1) * self.classifier(batch).sum(1)

    def script(wrap):
        model = nn.Module()
        model.classifier, model.table = classifier(), nn.Parameter(torch.randn(5, 2).double())
        model.forward = forward.__get__(model)
        model, classes = wrap(model), torch.arange(48) % 5
        yield model(images(48, 256), classes)
        with pytest.raises((IndexError, millrace.Error)):
            model(images(48, 256), classes + 1)
        yield model(images(48, 256), classes)

    assert_same_script(script, {"replicas": 4, "microbatches": 3}, hosts=FOUR, train={})


@pytest.mark.parametrize("codec", ["none", "fp16"])
def test_a_large_weight_goes_through_other_replicas(cluster, codec):
    found = []

    def script(wrap):
        model = wrap(
            nn.Sequential(nn.Linear(8, 1024), nn.Tanh(), nn.Linear(1024, 2048), nn.Tanh(), nn.Linear(2048, 2))
        )
        optimizer = torch.optim.SGD(model.parameters(), 1e-2)

        def step():
            return descend(model, optimizer, model(torch.randn(8, 8)).square().mean())

        yield from (step() for _ in range(2))
        found[:] = transfers_of(cluster, step)

    keys, train = {"replicas": 4, "codec": codec}, {"trained_weights": "workers"}
    assert_same_script(script, keys, hosts=FOUR, train=train, tolerance=1e-5 if codec == "none" else 1e-3)
    sent = Counter()
    for each in found:
        sent[each["from"]] += each["bytes"] * (each["content"] == "weights")
    assert len(sent) == 4 and max(sent.values()) < 1.3 * 4 * 1024 * 2048


class Classified(nn.Module):
    def __init__(self):
        super().__init__()
        self.classifier = classifier(width=512)

    def forward(self, batch):
        return (self.classifier(batch).square().mean(),)


@pytest.mark.parametrize(
    ("model", "batch", "keys", "owner"),
    [
        (Classified, lambda: images(384, 256), {"replicas": [3, 1], "microbatches": 2}, "workers"),
        (Classified, lambda: images(96, 10**6), {"replicas": 4}, "script"),
        (lambda: LanguageModel(4, 128), lambda: tokens(16, 32), {"stages": 4}, "workers"),
        (lambda: LanguageModel(4, 128), lambda: tokens(16, 32), {"stages": 2, "replicas": 2}, "workers"),
        (lambda: LanguageModel(4, 128), lambda: tokens(16, 32), {"replicas": 4}, "script"),
    ],
    ids=["images-3-1", "images-replicas", "stages", "stages-and-replicas", "relayed"],
)
def test_a_plan_predicts_the_bytes_of_the_trace_and_the_sockets(cluster, model, batch, keys, owner):
    model = millrace.parallelize(model(), hosts=FOUR, parallel=keys, train={"trained_weights": owner})
    optimizer, batch = torch.optim.SGD(model.parameters(), 1e-3), batch()
    for _ in range(3):
        descend(model, optimizer, model(batch)[0])
    counted, traced, received = [], Counter(), 0

    def step():
        before = socket_bytes()
        descend(model, optimizer, model(batch)[0])
        counted.append(socket_bytes() - before)

    for each in transfers_of(cluster, step):
        traced[each["from"]] += each["bytes"]
        received += each["bytes"] * (each["to"] == 0)
    predicted = list(attachment_of(model).runtime.workers._plans.main.prediction.sent_bytes.values())
    millrace.release(model)
    assert [traced[rank] for rank in range(4)] == pytest.approx(predicted, rel=0.1, abs=20_000)
    assert counted[0] == pytest.approx(predicted[0] + received, rel=0.1, abs=100_000)  # with commands
