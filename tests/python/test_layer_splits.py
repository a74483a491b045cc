"""Converted layers that are split by samples, rows, columns and channels, against the eager module."""

import json

import pytest
import torch
from torch import nn
from training import flat, only_with_full, sgd, train_eagerly

import millrace

pytestmark = pytest.mark.usefixtures("needs_methods")

LOSS = nn.CrossEntropyLoss()


def convolutions():
    return nn.Sequential(
        *(nn.Conv2d(3, 4, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(4, 6, 3, stride=2, padding=1, bias=False), nn.Tanh()),
        *(nn.Conv2d(6, 6, 3, padding=1), nn.Flatten()),
        *(nn.Linear(54, 8), nn.ReLU(), nn.Linear(8, 5)),
    )


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens = nn.Embedding(11, 6)
        self.lstm = nn.LSTM(6, 6, batch_first=True)
        self.hidden = nn.Linear(6, 8, bias=False)
        self.head = nn.Linear(8, 5)

    def forward(self, tokens):
        return self.head(self.hidden(self.lstm(self.tokens(tokens))[0]).tanh().mean(1))


# The model, its inputs for a number of samples, and the split of each layer in a group of four.
CASES = {
    "images": (
        convolutions,
        lambda samples: torch.randn(samples, 3, 12, 12, dtype=torch.float64),
        {
            "0": {"rows": 2, "channels": 2},
            "3": {"rows": 3, "ranks": [3, 0, 2]},
            "5": {"channels": 4},
            "7": {"channels": 3, "ranks": [2, 3, 1]},
            "9": {"samples": 4},
        },
    ),
    "columns": (
        lambda: nn.Sequential(
            *(nn.Conv2d(3, 4, (3, 5), padding=(1, 2)), nn.ReLU(), nn.MaxPool2d((1, 2))),
            *(nn.Conv2d(4, 4, (2, 3), stride=(1, 2)), nn.Tanh()),
            *(nn.Conv2d(4, 2, 1), nn.Flatten(), nn.Linear(32, 5)),
        ),
        lambda samples: torch.randn(samples, 3, 5, 18, dtype=torch.float64),
        {"0": {"rows": 2, "columns": 2}, "3": {"columns": 3, "ranks": [3, 0, 2]}, "5": {}, "7": {}},
    ),
    "tokens": (
        Recurrent,
        lambda samples: torch.randint(11, (samples, samples + 2)),
        {
            "tokens": {"samples": 2, "channels": 2},
            "lstm": {"samples": 3, "ranks": [1, 2, 3]},
            "hidden": {"ranks": [2]},
            "head": {"samples": 2, "channels": 2, "ranks": [3, 1, 0, 2]},
        },
    ),
}


def seeded(make):
    torch.manual_seed(0)
    return make().double()


def layout(folder, splits):
    plan = {
        "stages": [{"layers": list(splits), "ranks": [0, 1, 2, 3]}],
        "split_parts": 4,
        "layer_splits": [{"layer": name} | split for name, split in splits.items()],
    }
    path = folder / "plan.json"
    path.write_text(json.dumps(plan))
    return {"workers": 4, "plan": str(path), "split": "tensor", "split_parts": 4, "schedule": "1f1b"}


@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=only_with_full)])
@pytest.mark.parametrize("name", CASES)
def test_split_layers_follow_eager_pytorch(name, processes, tmp_path):
    make, inputs, splits = CASES[name]
    model, expected = seeded(make), seeded(make)
    batches = [(inputs(samples), torch.randint(5, (samples,))) for samples in (7, 3, 5)]
    losses = train_eagerly(expected, sgd(expected), LOSS, batches, clip_norm=0.1)
    logits = expected(batches[0][0]).detach()
    with millrace.Trainer(
        model,
        sgd(model),
        loss=LOSS,
        parallel=layout(tmp_path, splits),
        train={"clip_norm": 0.1},
        processes=processes,
    ) as trainer:
        # Only the order of float64 sums differs.
        assert [trainer.step(batch) for batch in batches] == pytest.approx(losses, abs=1e-9)
        assert trainer.evaluate(batches[:1])["loss"] == pytest.approx(LOSS(logits, batches[0][1]).item())
        torch.testing.assert_close(trainer.predict(batches[0][0]), logits)
    torch.testing.assert_close(flat(model), flat(expected), rtol=0, atol=1e-9)


def test_a_layer_that_flattens_its_image_has_no_rows(tmp_path):
    make, inputs, splits = CASES["images"]
    model = seeded(make)
    parallel = layout(tmp_path, splits | {"5": {"rows": 2}})
    with (
        pytest.raises(millrace.Error, match="cannot be split 2 ways by rows"),
        millrace.Trainer(model, sgd(model), loss=LOSS, parallel=parallel) as trainer,
    ):
        trainer.step((inputs(4), torch.randint(5, (4,))))
