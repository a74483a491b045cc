"""Subclasses of `autograd.Function` keep their own backward pass."""

import copy

import pytest
import torch
from parallelizing import REPLICAS, STAGES, Net, assert_ran_on, assert_same_script, descend, randn
from torch.autograd import Function
from torch.nn import functional as F

import millrace


class Reverse(Function):
    @staticmethod
    def forward(ctx, x, factor):
        ctx.factor = factor
        return x

    @staticmethod
    def backward(ctx, gradient):
        return -ctx.factor * gradient, None


class Sign(Function):
    @staticmethod
    def forward(x):
        return x.sign()

    @staticmethod
    def setup_context(ctx, inputs, output):
        ctx.save_for_backward(*inputs)

    @staticmethod
    def backward(ctx, gradient):
        gradient = gradient.clone()
        gradient[ctx.saved_tensors[0].abs() > 0.3] = 0
        return gradient


class Exp(Function):
    @staticmethod
    def forward(ctx, x):
        ctx.mark_dirty(x.exp_())
        ctx.save_for_backward(x)
        return x

    @staticmethod
    def backward(ctx, gradient):
        return 2 * gradient * ctx.saved_tensors[0]


class ChunkedProduct(Function):
    @staticmethod
    def forward(ctx, x, weight):
        ctx.save_for_backward(x, weight)
        result = x.new_empty(x.shape[0], len(weight))
        for start in range(0, x.shape[0], 64):
            end = min(start + 64, x.shape[0])
            torch.mm(x[start:end], weight.T, out=result[start:end])
        largest = result.amax(1, keepdim=True)
        ctx.mark_non_differentiable(largest)
        return result, largest

    @staticmethod
    def backward(ctx, gradient, _):
        x, weight = ctx.saved_tensors
        return gradient @ weight, 0.5 * gradient.T @ x


class Clip(Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient.clamp(-50, 50)


reverse = Reverse.apply
MODELS = {
    "reverse": lambda self, x: self.b(reverse(self.a(x), 0.5)),
    "straight through": lambda self, x: F.linear(Sign.apply(self.a(x)), Sign.apply(self.b.weight)),
    "in place": lambda self, x: self.b(Exp.apply(self.a(x))),
    "chunks": lambda self, x: torch.sub(*ChunkedProduct.apply(self.a(x), self.b.weight)),
}


@pytest.mark.filterwarnings("ignore:millrace.*create_graph")
@pytest.mark.parametrize("name", MODELS)
def test_parallelize(name):
    def script(wrap):
        model = wrap(Net(MODELS[name]))
        for size in (150, 5):
            yield descend(model, model(randn(size, 4)).square().mean())

    def penalty(wrap):
        model, x = wrap(Net(MODELS[name])), randn(8, 4).requires_grad_()
        (gradient,) = torch.autograd.grad(model(x).square().sum(), x, create_graph=True)
        yield descend(model, gradient.square().mean())

    assert_ran_on(assert_same_script(script)[0], STAGES)
    assert_same_script(penalty, train=None)


@pytest.mark.parametrize("name", MODELS)
def test_trainer(name):
    model, batch = Net(MODELS[name]), (randn(8, 4), randn(8, 3))
    expected = copy.deepcopy(model)
    descend(expected, F.mse_loss(expected(batch[0]), batch[1]))
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    with millrace.Trainer(model, optimizer, loss=F.mse_loss, parallel=REPLICAS) as trainer:
        trainer.step(batch)
    torch.testing.assert_close(model.state_dict(), expected.state_dict())


def test_a_nonlinear_backward_pass_gets_the_whole_scaled_gradient():
    def script(wrap):
        model = wrap(Net(lambda self, x: F.linear(self.a(x), Clip.apply(self.b.weight)).square().mean()))
        yield descend(model, 1000 * model(randn(8, 4)))

    with pytest.warns(UserWarning, match="not linear"):
        assert_same_script(script, REPLICAS)
