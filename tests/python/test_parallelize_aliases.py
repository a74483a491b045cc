"""Strides and shared memory, of a call's results and of the weights."""

import copy
import io

import numpy
import pytest
import torch
from hosting import HOSTS, cluster, remote_devices  # noqa: F401
from parallelizing import REPLICAS, STAGES, Net, assert_ran_on, assert_same_script, descend, mlp, randn
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import millrace

PLACES = {"threads": {}, "processes": {"processes": 2}, "hosts": {"hosts": HOSTS}}


@pytest.fixture(params=PLACES)
def place(request):
    if request.param == "hosts":
        request.getfixturevalue("cluster")
    return PLACES[request.param]


def memory_of(tensors):
    """The strides of each, and the first one with which it shares a storage."""
    addresses = [each.untyped_storage().data_ptr() for each in tensors]
    return [each.stride() for each in tensors], list(map(addresses.index, addresses))


def test_results_have_the_memory_order_of_the_input(place):
    def script(wrap):
        model = wrap(nn.Sequential(nn.Conv2d(3, 4, 1), nn.ReLU(), nn.Conv2d(4, 2, 3)).double())
        for images in (randn(4, 5, 5, 3).permute(0, 3, 1, 2), randn(4, 3, 5, 5)):
            yield from ((output := model(images)).stride(), torch.randn_like(output))
            yield descend(model, output.square().mean())

    assert assert_same_script(script, **place)[0].native_share == 1


def test_results_follow_the_memory_order_of_the_weights():
    def script(wrap):
        model = wrap(nn.Sequential(nn.Conv2d(3, 4, 3), nn.GroupNorm(2, 4), nn.Upsample(scale_factor=2)))
        for order in (torch.contiguous_format, torch.channels_last):
            yield model.to(torch.float64, memory_format=order)(randn(4, 3, 5, 5)).stride()

    assert_same_script(script, REPLICAS)


def with_views(self, x):
    hidden = self.a(x).tanh()
    scores = self.b(hidden)
    pieces = self.c(hidden).chunk(2, 1)
    others = hidden.sum(2)[:, -1], self.b(hidden).mean(0).expand(2, -1, -1), x.mT, self.a.weight[0]
    return scores, scores[:, 0], scores.detach().flatten(1), *pieces, *others


def test_results_share_memory(place):
    def script(wrap):
        model = wrap(Net(with_views))
        for samples in (4, 6):
            results = model(x := randn(samples, 4, 4))
            yield memory_of([x, *results[:-1]]), [each.requires_grad for each in results]
            results[0].div_(2)
            results[1].add_(1)
            descend(model, sum(each.square().mean() for each in results))
            x.zero_()
            yield from results

    assert assert_same_script(script, **place)[0].native_share == 1


@pytest.mark.filterwarnings("ignore:.*with respect to another")
def test_a_view_among_the_results_has_the_gradient_of_its_uses():
    def forward(self, x):
        first = (hidden := self.a(x))[:, 0]
        return self.b(first).square().mean() + hidden.mean(), hidden, first

    def script(wrap):
        loss, hidden, first = wrap(Net(forward))(randn(4, 5, 4))
        first.retain_grad()
        yield from torch.autograd.grad(loss, [hidden], retain_graph=True)
        loss.backward()
        yield first.grad

    assert_same_script(script, train=None)


def test_a_result_shares_memory_with_an_assigned_buffer():
    def forward(self, x):
        self.last = (scores := self.b(self.a(x)).mean(0)).detach()[1:]
        return scores

    def script(wrap):
        model = Net(forward)
        model.register_buffer("last", randn(2))
        wrap(model)(randn(4, 4)).mul_(2)
        yield model.last

    assert_same_script(script, None)


@pytest.mark.filterwarnings("ignore:.*in Python")
def test_a_block_returns_views():
    def forward(self, x):
        scores, first = self.block(x * bool(x.sum() != 0))
        scores *= 2
        return self.head(first)

    def script(wrap):
        block = Net(lambda self, x: ((scores := self.b(self.a(x))), scores[:, 0]))
        model = wrap(Net(forward, block=block, head=mlp(inputs=3)))
        yield descend(model, model(randn(4, 5, 4)).square().mean())

    assert assert_same_script(script, train=None)[0].native_share > 0.9


@pytest.mark.filterwarnings("ignore:.*stay in the script's memory")
def test_earlier_aliases_of_weights_stay_aliases(place):
    def script(wrap):
        model = mlp(nn.Linear(6, 6), nn.Linear(6, 6), nn.Linear(6, 6))
        vector = parameters_to_vector(model[0].parameters()).detach()
        vector_to_parameters(vector, model[0].parameters())
        source = numpy.full((6, 6), 0.1)
        model[1].weight.data = torch.from_numpy(source)
        arrays = [source, model[2].weight.detach().numpy()[1:], numpy.from_dlpack(model[2].bias.detach())]
        tensors = [vector, model[3].weight.data[0], torch.from_dlpack(model[3].bias.detach())]
        tensors += model.state_dict().values()
        wrap(model)
        for _ in range(2):
            yield descend(model, model(randn(8, 4)).square().mean())
            for each in (*arrays, *tensors):
                each *= 0.9
            yield from (*map(torch.tensor, arrays), *(torch.tensor(each.tolist()) for each in tensors))
        models.append((model, tensors[-1]))

    models = []
    assert assert_same_script(script, **place)[0].native_share == 1
    if "hosts" not in place:
        model, bias = models[-1]
        bias.zero_()
        assert not model[-1].bias.any()


class Tagged(torch.Tensor):
    pass


HOLDERS = {
    "subclass": (lambda weight: weight.as_subclass(Tagged), lambda kept: kept.as_subclass(torch.Tensor)),
    "storage": (torch.Tensor.untyped_storage, lambda kept: torch.empty(0, dtype=torch.uint8).set_(kept)),
    "capsule": (torch._C._to_dlpack, torch.from_dlpack),  # as it is before the first `parallelize`
}


@pytest.mark.filterwarnings("ignore:.*stay in the script's memory")
@pytest.mark.parametrize("name", HOLDERS)
def test_other_holders_of_a_weights_memory_stay_aliases(name, place):
    keep, read = HOLDERS[name]

    def script(wrap):
        model = mlp()
        kept = [keep(each.detach()) for each in model.parameters()]
        wrap(model)
        yield from (descend(model, model(x).square().mean()) for x in randn(2, 8, 4))
        for each, weight in zip(kept, model.parameters(), strict=True):
            yield torch.tensor(read(each).view(weight.dtype).tolist())

    assert assert_same_script(script, **place)[0].native_share == 1


def test_a_graph_from_before_keeps_no_weight_from_the_workers(cluster):  # noqa: F811
    model = mlp().requires_grad_(False)
    earlier = model(randn(8, 4).requires_grad_())
    millrace.parallelize(model, parallel=STAGES, hosts=HOSTS)(randn(8, 4))
    assert_ran_on(millrace.explain(model), STAGES)
    assert earlier.grad_fn and remote_devices(model.parameters())
    millrace.release(model)


def test_copies_of_weights_stay_apart(place):
    def script(wrap):
        model = wrap(mlp())
        weights = [*model.parameters(), *copy.deepcopy(model).parameters()]
        torch.save(weights, file := io.BytesIO())
        yield memory_of(torch.load(io.BytesIO(file.getvalue())))
        yield memory_of([*model.parameters(), *copy.deepcopy(model).parameters()])

    assert_same_script(script, **place)
