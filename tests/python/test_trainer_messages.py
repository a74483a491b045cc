"""What Python's interfaces print, and the names in their messages."""

import pytest
import torch

import millrace
from millrace._wording import for_train, for_trainer


def small_trainer(**options):
    model = torch.nn.Linear(4, 3)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return millrace.Trainer(model, optimizer, loss=torch.nn.functional.cross_entropy, **options)


@pytest.mark.parametrize("verbose", [False, True, 2])
def test_verbose_sets_how_much_fit_prints(verbose, capsys, measured_costs):
    batches = [(torch.ones(6, 4), torch.arange(6) % 3)] * 2
    with small_trainer(verbose=verbose, parallel={"workers": 1}) as trainer:
        trainer.fit(batches, epochs=20, test_data=batches, metrics={"half": lambda output, target: 0.5})
    printed = capsys.readouterr().out
    for part in ("predicted", "step 40/40", "result    test accuracy", "half 0.5", "report.html"):
        assert (part in printed) == bool(verbose)
    for part in ("boundary tensors", "after epoch 7", "checkpoint at step"):
        assert (part in printed) == (verbose == 2)
    if verbose is True:
        lines = [line for line in printed.splitlines() if not line.startswith("epoch")]
        assert len(lines) <= 15 and max(map(len, lines)) <= 100


def test_an_error_names_the_argument_and_keeps_its_key():
    with pytest.raises(millrace.Error, match=r'^parallel\["stages"\]: ') as raised:
        small_trainer(parallel={"stages": 0})
    assert raised.value.key == "parallel.stages"
    tables = {"model": {"name": "mlp"}, "data": {"name": "synthetic"}}
    with pytest.raises(millrace.Error, match=r"^parallel\.stages: "):
        millrace.train(tables | {"parallel": {"stages": 0}})
    with pytest.raises(millrace.Error, match='resume="auto" needs run_dir='):
        millrace.train(tables, resume="auto")


@pytest.mark.parametrize(
    ("native", "python"),
    [
        ("use --backend gloo", 'use backend="gloo"'),
        ("but [parallel] workers = 2", 'but parallel["workers"] = 2'),
        ("remove [train.local]", 'remove train["local"]'),
        ("for 5 s (parallel.timeout_s): x", 'for 5 s (parallel["timeout_s"]): x'),
        ("train.epsilon = 1", "the optimizer's eps = 1"),
    ],
)
def test_flags_and_keys_become_arguments(native, python):
    assert for_trainer(native) == python


def test_commands_and_paths_stay():
    text = "`millrace train a --resume b` reads train.csv, data/train.x and train.old/a"
    assert for_trainer(text) == for_train(text) == text
