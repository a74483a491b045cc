"""A head like a pretrained language model's, on which PyTorch's float32 softmax is not exact enough."""

import copy

import torch
from torch.nn.functional import cross_entropy

import millrace
from millrace._convert.check.eager import ExactProducts

CLASSES = 50_000
BATCH = torch.full((4, 8), 0.125), torch.tensor([1, 2, 3, 4])


def classifier():
    """Most of the probabilities are lost in a float32 sum, and all weights share a large offset."""
    torch.manual_seed(0)
    first, head = torch.nn.Linear(8, 8), torch.nn.Linear(8, CLASSES)
    with torch.no_grad():
        head.weight += 1
        head.bias[0] = 18
    return torch.nn.Sequential(first, head)


def first_gradient(model):
    x, y = BATCH
    return torch.autograd.grad(cross_entropy(model(x.to(model[0].bias.dtype)), y), model[0].bias)[0]


def test_the_most_exact_reference_is_close_to_float64():
    model = classifier()
    exact = first_gradient(copy.deepcopy(model).double())
    with ExactProducts():
        assert (first_gradient(model) - exact).abs().max() < 1e-5 * exact.abs().max()


def test_conversion_and_verify_accept_what_is_more_exact_than_pytorch():
    model = classifier()
    exact = first_gradient(copy.deepcopy(model).double())
    # 2e-4 with AVX2; wider vectors lose less.
    assert (first_gradient(model) - exact).abs().max() > 3e-5 * exact.abs().max()

    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with millrace.Trainer(model, optimizer, loss=cross_entropy, parallel={"workers": 1}) as trainer:
        result = trainer.verify(BATCH)
    assert result.equal, result
