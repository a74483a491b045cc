"""Integer arguments that change from call to call."""

import copy
import numbers

import pytest
import torch
from parallelizing import Net, assert_same_script, descend, randn
from torch.testing import assert_close

import millrace

pytestmark = pytest.mark.usefixtures("isolated")


def run_with(function, values, **options):
    def script(wrap):
        model = wrap(Net(lambda self, x, n: self.b(function(self.a(x), n))))
        for index, value in enumerate(values):
            yield descend(model, model(randn(4, 12 + index % 3, 4), n=value).square().mean())

    return assert_same_script(script, **options)[0]


@pytest.mark.parametrize("function", [lambda x, n: x, lambda x, n: x if isinstance(n, int) else -x])
def test_an_integer_that_nothing_reads_needs_one_conversion(function):
    assert run_with(function, [5, 0, 1, -3, 1 << 70, 9]).conversions == 1


SIZES = {
    "slice": lambda x, n: x[:, :n],
    "last": lambda x, n: x[:, slice(-n, None) if isinstance(n, int) else n],
    "range": lambda x, n: x + torch.arange(n).sum(),
    "padding": lambda x, n: torch.nn.functional.pad(x, (0, 0, 0, n)),
    "divisor": lambda x, n: x / n,
}


@pytest.mark.parametrize("name", SIZES)
def test_an_integer_becomes_a_size_when_it_changes(name):
    found = run_with(SIZES[name], [5, 7, 3, 4, 9, 10, 2, 6, 8, 11])
    assert found.conversions == 2 and found.microbatches > 1, found


READS = {
    "branch": lambda x, n: x if n > 3 else -x,
    "truth": lambda x, n: x if n else -x,
    "loop": lambda x, n: sum((x.sin() for _ in range(n)), x),
    "key": lambda x, n: x * {3: 2.0}.get(n, 1.0),
    "text": lambda x, n: x * len(f"{n:b}"),
    "method": lambda x, n: x * n.bit_length(),
    "exact type": lambda x, n: -x if type(n) is int and n > 3 else x,
    "abstract type": lambda x, n: -x if isinstance(n, numbers.Integral) and n > 3 else x,
    "scalar": lambda x, n: x + torch.full((), n),
    "dimension": lambda x, n: x.cumsum(1 + n % 2),
}


@pytest.mark.parametrize("name", READS)
def test_any_other_use_gives_pytorchs_results(name):
    assert run_with(READS[name], [0, 3, 5, 2, 1]).native_share == 1


def test_an_integer_may_be_returned_or_stored():
    def forward(self, x, returned, stored):
        self.last = stored
        return self.b(self.a(x)), returned

    def script(wrap):
        model = wrap(Net(forward))
        for value in (3, 5, 7):
            yield from model(randn(4, 4), value, 2 * value)
            assert type(model.last) is int
            yield model.last

    assert_same_script(script)


def test_blocks_take_changing_integers():
    class Outer(torch.nn.Module):
        def __init__(self):
            super().__init__()
            blocks = (Net(lambda self, x, n, step: self.a(x)[:, :n, :4].tanh()) for _ in range(2))
            self.blocks = torch.nn.ModuleList(blocks)

        def forward(self, x, n):
            x = x * x.max().item()
            for index, block in enumerate(self.blocks):
                x = block(x, n - index, step=-n)
            return x

    def script(wrap):
        model = wrap(Outer())
        for n in range(6, 16):
            yield descend(model, model(randn(4, 20, 4), n).square().mean())

    with pytest.warns(UserWarning, match="runs in Python"):
        (found,) = assert_same_script(script, train=None)
    assert found.native_share == 1 and found.conversions <= 6, found


@pytest.mark.parametrize(
    ("function", "values", "message"),
    [
        (READS["loop"], range(2, 11), "the argument 'n' changes .* only a few values"),
        (SIZES["divisor"], [1.5 + each for each in range(9)], "the argument 'n' changes .* as a tensor"),
        (
            lambda x, n: sum(n.unbind(), x),
            [torch.ones(each) for each in range(5, 14)],
            "the size of 'n' in dimension 0 changes .* pad",
        ),
    ],
)
def test_the_warning_names_what_changes(function, values, message):
    with pytest.warns(UserWarning, match=message):
        run_with(function, values, train=None)


def test_a_trainer_converts_again_only_for_an_integer_that_is_read():
    plain = Net(lambda self, x, index, power: self.b(self.a(x)).pow(power).mean() + 0 * self.c.bias.sum())
    model = copy.deepcopy(plain)
    with millrace.Trainer(model, torch.optim.SGD(model.parameters(), 0.05), verbose=False) as trainer:
        for index in range(10):
            batch = {"x": randn(4, 4), "index": index, "power": 2 + index % 2}
            trainer.step(batch)
            descend(plain, plain(**batch))
        assert millrace.explain(model).conversions == 2
    assert_close(model.state_dict(), plain.state_dict())
