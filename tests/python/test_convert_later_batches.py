"""A conversion gives PyTorch's results or errors on batches that differ from its example."""

import copy
import functools
import math

import pytest
import torch
from converting import Net as Plain
from converting import assert_trains_like_pytorch, numbers
from parallelizing import REPLICAS, Net, assert_same_script, randn
from torch import nn
from torch.nn import functional as F

import millrace
from millrace._convert import convert_training
from millrace._convert.ir import traits

pytestmark = [pytest.mark.usefixtures("isolated"), pytest.mark.filterwarnings("ignore::UserWarning")]


def between(function, finish=lambda output: output):
    """The function's first argument is the hidden state, of width 6."""
    return Net(lambda self, x, *rest: finish(self.b(function(self.a(x), *rest))))


def assert_same_steps(build, batches, on_workers=True):
    """Compares outputs, gradients and the types of errors. `batches` is called after seeding."""

    def script(wrap):
        model = wrap(build())
        for batch in batches():
            model.zero_grad()
            try:
                output = model(*batch)
                output.backward(torch.linspace(0, 1, output.numel()).view(output.shape).to(output.dtype))
            except (AssertionError, RuntimeError, ValueError) as error:
                yield list(type(error).__name__.encode())
                continue
            yield from (output, model.a.weight.grad)

    (explanation,) = assert_same_script(script, REPLICAS, {"fallback": "error"} if on_workers else None)
    return explanation


# Operator traits


def test_the_table_names_existing_operators_once():
    names = [name for row in traits._ROWS for name in row[0].split()]
    assert len(names) == len(set(names))
    exists = [name for name in names if hasattr(torch.ops.aten, name) or hasattr(torch.ops.millrace, name)]
    newer = {"_upsample_inter_area2d"} if torch.__version__ < "2.16" else set()
    assert set(names) - set(exists) == {"custom_gradient", *newer}


def rows(h):
    return torch.arange(len(h))


class Shuffled(torch.autograd.Function):
    @staticmethod
    def forward(ctx, h):
        return h.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient[rows(gradient) % 4]


MIXERS = {
    "unlisted operator": lambda h: torch.addbmm(h, h[None], torch.eye(8)[None]),
    "norm over the batch": lambda h: F.layer_norm(h, h.shape),
    "transform over the batch": lambda h: torch.fft.fft(h, dim=0).real,
    "padding of the batch": lambda h: F.pad(h, (0, 0, 1, -1)),
    "table by position": lambda h: h + torch.ones(64, 8).cumsum(0)[: len(h)],
    "remainder of the position": lambda h: h[rows(h) % 4],
    "clamped position": lambda h: h.index_select(0, rows(h).clamp(max=5)),
    "previous sample": lambda h: h[rows(h) - 1],
    "position as a column": lambda h: h + h[rows(h), rows(h)][:, None],
    "every other row": lambda h: torch.cat([h, 2 * h])[::2],
    "columns of all samples": lambda h: h.index_fill(1, h.argmax(1), 0),
    "position in a backward pass": Shuffled.apply,
}


@pytest.mark.parametrize("name", MIXERS)
def test_a_gate_of_zeros_does_not_hide_what_mixes_samples(name):
    model = Plain(lambda self, h: h + self.gate * MIXERS[name](h), gate=nn.Parameter(torch.zeros(8)))
    nn.init.zeros_(model.last.weight)
    converted = convert_training(model, numbers(6), F.mse_loss)
    assert converted.manifest["whole_batch"]
    assert "when the batch is divided" not in converted.manifest["whole_batch"]  # no comparison found it


def test_an_offset_from_the_data_may_not_lead_to_an_earlier_sample():
    def pick(h, offsets):
        return h * h.flatten()[6 * rows(h) + offsets][:, None]

    def batches():
        return [(randn(4, 4), torch.tensor(offsets)) for offsets in ([0, 5, 2, 1], [0, -1, -1, -1])]

    assert assert_same_steps(lambda: between(pick), batches, on_workers=False).replicas == 2


# Sizes


def orthogonal(h):
    left, _, right = torch.linalg.svd(h.sin(), full_matrices=False)
    return left @ right


def with_message(h):
    torch._assert(h.dim() == 3, f"expected three dimensions, found {h.shape}")
    return h


LENGTHS = {
    "first three": (lambda: between(torch.tanh, lambda output: output[:, :3].mean()), [7, 2]),
    "last two": (lambda: between(torch.tanh, lambda output: output[:, -2:].mean()), [7, 1]),
    "squeeze": (lambda: between(torch.tanh, torch.squeeze), [7, 1]),
    "text": (lambda: between(lambda h: h * {"length 5": 2}.get(f"length {h.shape[1]}", 1)), [7, 5]),
    "text of a message": (lambda: between(with_message), [7, 5]),
    "one window": (lambda: between(lambda h: F.max_pool1d(h.mT, 4).mT), [4, 9]),
    "wide and tall matrices": (lambda: between(orthogonal), [4, 9, 6]),
}


@pytest.mark.parametrize("name", LENGTHS)
def test_a_later_length_takes_its_own_case(name):
    build, lengths = LENGTHS[name]
    explanation = assert_same_steps(build, lambda: [(randn(4, length, 4),) for length in lengths])
    assert explanation.replicas == 2


def test_trainer_divides_a_batch_into_parts_that_a_guard_would_refuse_as_batches():
    model, (x, target) = between(torch.tanh), (randn(2, 4), torch.tensor([0, 2]))

    def loss(output, target):
        return F.cross_entropy(output.squeeze(), target)

    expected, optimizer = loss(model(x), target).item(), torch.optim.SGD(model.parameters(), 0.1)
    with millrace.Trainer(
        model, optimizer, loss=loss, parallel=REPLICAS, train={"fallback": "error"}
    ) as trainer:
        assert trainer.step((x, target)) == pytest.approx(expected)


def test_offsets_are_checked_only_with_their_own_data():
    def build():
        return between(lambda h, offsets: torch.segment_reduce(h, "sum", offsets=offsets))

    assert_same_steps(build, lambda: [(randn(400, 4), torch.arange(0, 401, 4))] * 2)


# Checks of values


def with_retry(h, matrix):
    try:
        return h @ torch.linalg.cholesky(matrix)
    except torch.linalg.LinAlgError:
        return h @ torch.linalg.cholesky(matrix + torch.eye(6))


def asserting(check):
    def function(h, matrix):
        check(matrix.sum() < 7, "too large")
        return h

    return function


CHECKS = {
    "inverse": lambda h, matrix: h @ torch.linalg.inv(matrix),
    "unused result": lambda h, matrix: (torch.linalg.cholesky(matrix), h)[1],
    "assertion": asserting(torch._assert),
    "asynchronous assertion": asserting(torch._assert_async),
    "distribution": lambda h, matrix: torch.distributions.Normal(h, 2 - matrix.sum(0)).log_prob(h.sin()),
    "variance": lambda h, matrix: F.gaussian_nll_loss(
        h, h.sin(), h * 0 + 2 - matrix.sum(0), reduction="none"
    ),
    "class": lambda h, matrix: h * F.one_hot(matrix.sum().long(), 7)[1:],
}


def matrices():
    """The second fails each check."""
    return [(randn(4, 4), each.double()) for each in (torch.eye(6), torch.ones(6, 6), torch.eye(6))]


@pytest.mark.parametrize("function", [*CHECKS.values(), with_retry], ids=[*CHECKS, "retry"])
def test_a_call_that_fails_a_check_does_what_pytorch_does(function):
    assert assert_same_steps(lambda: between(function), matrices, on_workers=False).native_share > 0.5


def test_quantile_gives_the_gradient_of_a_tie_to_the_element_that_pytorch_chooses():
    def median(h, mask):
        return h * (h * mask + (h - h.detach())).quantile(0.5, dim=1, keepdim=True)

    def batches():
        return [(randn(4, 4), torch.full((4, 6), kept).double()) for kept in (1, 1, 0, 1)]

    assert 0 < assert_same_steps(lambda: between(median), batches, on_workers=False).native_share < 1


def test_a_check_in_the_backward_pass_raises():
    model = millrace.parallelize(between(Inverting.apply), parallel=REPLICAS, verbose=False)
    good, bad, _ = matrices()
    model(*good).sum().backward()
    assert millrace.explain(model).native_share == 1
    with pytest.raises(RuntimeError, match="singular"):
        model(*bad).sum().backward()
    millrace.release(model)


class Inverting(torch.autograd.Function):
    @staticmethod
    def forward(ctx, h, matrix):
        ctx.save_for_backward(matrix)
        return h.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient @ torch.linalg.inv(*ctx.saved_tensors), None


def trainer_for(model):
    return millrace.Trainer(
        model, torch.optim.SGD(model.parameters(), 0.1), loss=F.mse_loss, parallel=REPLICAS, verbose=False
    )


@pytest.mark.parametrize("name", ["unused result", "distribution", "assertion"])
def test_trainer_stops_at_a_failed_check(name):
    good, bad, _ = matrices()
    with trainer_for(between(CHECKS[name])) as trainer:
        assert math.isfinite(trainer.step((good, randn(4, 3))))
        with pytest.raises(millrace.Error, match=r"fails.*test_convert_later_batches\.py"):
            trainer.step((bad, randn(4, 3)))


def test_trainer_lets_the_model_handle_a_failed_check():
    model, target = between(with_retry), randn(4, 3)
    eager = copy.deepcopy(model)
    optimizer = torch.optim.SGD(eager.parameters(), 0.1)
    with trainer_for(model) as trainer:
        for inputs in matrices():
            optimizer.zero_grad()
            loss = F.mse_loss(eager(*inputs), target)
            loss.backward()
            optimizer.step()
            assert trainer.step((inputs, target)) == pytest.approx(loss.item())


# Writes that autograd does not see


def masked_scores(h, padding):
    scores = h @ h.mT
    scores.data.masked_fill_(padding[:, None], -math.inf)
    with torch.no_grad():
        scores.masked_fill_(torch.ones_like(scores, dtype=torch.bool).triu(1), -math.inf)
    return scores.softmax(-1) @ h


def overwritten_result(h, padding):
    gate = h.sigmoid()
    gate.data.masked_fill_(padding[..., None], 0)
    return gate + h


def overwritten_operand(h, padding):
    factor = torch.ones_like(h)
    product = h * factor.flatten(1).view_as(h)
    factor.data.masked_fill_(padding[..., None], 0)
    return product


@pytest.mark.parametrize("function", [masked_scores, overwritten_result, overwritten_operand])
def test_a_write_through_data_has_pytorchs_gradients(function):
    def batches():
        return [(randn(2, 5, 4), torch.arange(5) >= torch.tensor(ends)[:, None]) for ends in ([5, 5], [5, 2])]

    assert_same_steps(lambda: between(function), batches, on_workers=function is masked_scores)


# Single operators


@pytest.mark.parametrize("is_frozen_weight", [False, True])
def test_zeros_that_are_compared_stay_exact_after_a_convolution(is_frozen_weight):
    class Partial(nn.Conv2d):
        def forward(self, x, valid):
            counts = F.conv2d(valid, self.ones, padding=1)
            return super().forward(x) * (counts != 0 if is_frozen_weight else counts / (counts + 1e-8))

    def script(wrap):
        model, ones = Partial(16, 16, 3, padding=1), torch.ones(16, 16, 3, 3)
        model.ones = nn.Parameter(ones, requires_grad=False) if is_frozen_weight else ones
        model, valid = wrap(model), torch.ones(4, 16, 16, 16)
        for _ in range(2):
            yield model(torch.randn(valid.shape), valid)
            valid[..., 3:10, 5:11] = 0

    assert_same_script(script, REPLICAS, tolerance=1e-4)  # float32


@pytest.mark.parametrize(
    "normalize", [F.normalize, lambda h: h / h.abs().sum(1, keepdim=True).clamp(min=1e-9)]
)
def test_zeros_that_are_divided_by_stay_exact_after_a_convolution(normalize):
    class Normalized(nn.Conv2d):
        def forward(self, x):
            return normalize(super().forward(x))

    def script(wrap):
        model, x = wrap(Normalized(16, 16, 3, padding=1, bias=False)), torch.randn(4, 16, 16, 16)
        for _ in range(2):
            yield model(x)
            x[..., 3:10, 5:11] = 0

    assert_same_script(script, REPLICAS, tolerance=1e-4)  # float32


@pytest.mark.parametrize("shape", [(3, 6, 6), (3, 3, 3)])
def test_a_convolution_without_a_batch_dimension(shape):
    def script(wrap):
        function = Net(lambda self, x, weight: F.conv2d(x * self.a.bias[0], weight))
        for model, rest in ((nn.Conv2d(3, 3, 3).double(), []), (function, [randn(3, 3, 3, 3)])):
            wrap(model)
            for _ in range(2):
                output = model(randn(*shape), *rest)
                output.square().sum().backward()
                yield output

    assert assert_same_script(script, REPLICAS, None)[0].native_share == 1


OPERATORS = {
    "sgn": torch.sgn,
    "complex number": lambda h: (torch.exp(1j * h) * complex(2, -1)).real,
    "hardshrink": F.hardshrink,
    "cumprod": functools.partial(torch.cumprod, dim=1),
}


@pytest.mark.parametrize("name", OPERATORS)
def test_operator(name):
    model = Plain(lambda self, h: OPERATORS[name](h))
    converted = convert_training(model, numbers(4), F.mse_loss)
    assert_trains_like_pytorch(converted, model, numbers(5), F.mse_loss, [2, 3])
