"""The Trainer runs and model folders of earlier releases resume and train.

Each release computed the results in its python/losses.json with the model, data and settings below.
"""

import json
import shutil
import subprocess
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import millrace

TOLERANCE = 1e-4  # relative: another libtorch or kernel may round differently
LOSS = nn.CrossEntropyLoss()
IMAGES, LABELS = torch.arange(32 * 64.0).sin().view(32, 1, 8, 8), torch.arange(32) % 4
FOLDERS = sorted(Path(__file__).parent.glob("*/python"))


def release_name(folder):
    return folder.parent.name


def with_result(name):
    return [each for each in FOLDERS if name in json.loads((each / "losses.json").read_text())]


@pytest.fixture(params=FOLDERS, ids=release_name)
def recorded(request, tmp_path, tmp_path_factory, monkeypatch):
    """Enters a copy of a release's folder and returns its losses.json."""
    shutil.copytree(request.param, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path_factory.getbasetemp() / "cache"))
    return json.loads(Path("losses.json").read_text())


def network():
    model = nn.Sequential(
        nn.Flatten(1, 2),
        nn.TransformerEncoderLayer(8, 2, 16, 0.0, batch_first=True),
        nn.Conv1d(8, 4, 3),
        nn.Dropout(0.2),
        nn.Flatten(),
        nn.Linear(24, 4),
    )
    for number, weight in enumerate(model.parameters()):
        weight.data.copy_((torch.arange(weight.numel()) * 1.7 + number).cos().view_as(weight) * 0.3)
    model[2].bias.requires_grad_(False)
    return model


@pytest.mark.parametrize(
    ("name", "epochs", "arguments", "other_operators"),
    [
        ("fresh", 1, {}, False),
        ("resumed", 2, {"resume": "run"}, False),
        ("resumed", 2, {"resume": "run"}, True),
    ],
)
def test_a_trainer_gives_the_recorded_losses(recorded, name, epochs, arguments, other_operators):
    model, data = network(), torch.utils.data.TensorDataset(IMAGES, LABELS)
    if other_operators:  # as when a later converter writes other graphs for the same function
        model[1].register_forward_hook(lambda module, inputs, output: output.neg().neg())
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.01, eps=1e-4)
    with millrace.Trainer(
        model,
        optimizer,
        loss=LOSS,
        lr_scheduler=torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5),
        parallel={"stages": 2, "microbatches": 2},
        verbose=False,
        **arguments,
    ) as trainer:
        before = trainer.evaluate(data, batch_size=8)["loss"]
        trainer.fit(data, epochs=epochs, batch_size=8)
        after = trainer.evaluate(data, batch_size=8)["loss"]
    closed = LOSS(model.eval()(IMAGES), LABELS).item()
    assert [before, after, closed] == pytest.approx(recorded[name], rel=TOLERANCE)


class Branching(nn.Module):
    def __init__(self):
        super().__init__()
        self.head = network()[5]
        self.head.bias.requires_grad_(False)
        self.register_buffer("calls", torch.tensor(0))

    def forward(self, x):
        self.calls += self.training
        return self.head(x.flatten(1)[:, :24]) * (1 + (x[0, 0, 0, 1].item() > 0))


def fit_in_python(epochs, **arguments):
    model, data = Branching(), torch.utils.data.TensorDataset(IMAGES, LABELS)
    optimizer = torch.optim.AdamW([model.head.weight], lr=0.01)
    with (
        pytest.warns(UserWarning, match="trains in Python"),
        millrace.Trainer(model, optimizer, loss=LOSS, train={"seed": 1}, **arguments) as trainer,
    ):
        trainer.fit(data, epochs=epochs, batch_size=8, data_id="images")
    return model.state_dict()


def test_a_run_that_fell_back_to_python_opens_and_resumes(tmp_path, monkeypatch, capsys):
    shutil.copytree(Path(__file__).parent / "fallback_run_1", tmp_path / "run")
    monkeypatch.chdir(tmp_path)
    for command in (["report", "run"], ["export", "run", "--out", "w.safetensors"]):
        subprocess.run(["millrace", *command], check=True, timeout=60)
    torch.testing.assert_close(load_file("w.safetensors"), dict(fit_in_python(1)))
    torch.testing.assert_close(fit_in_python(2, resume="run"), fit_in_python(2))
    notes = [line for line in capsys.readouterr().out.splitlines() if line.startswith("note")]
    assert notes == ["note: resumed from run/checkpoints/step-00000004 at step 4"]


@pytest.mark.parametrize("recorded", with_result("own_loop"), indirect=True, ids=release_name)
def test_a_loop_around_parallelize_gives_the_recorded_results(recorded):
    parallel = {"stages": 2, "microbatches": 2}
    model = millrace.parallelize(network().eval(), parallel=parallel, train={"fallback": "error"})
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(3):
        optimizer.zero_grad()
        loss = LOSS(model(IMAGES), LABELS)
        loss.backward()
        optimizer.step()
    told = millrace.explain(model)
    millrace.release(model)
    found = [loss.item(), told.stages, told.microbatches, told.native_share, len(told.fallbacks)]
    assert found == pytest.approx(recorded["own_loop"], rel=TOLERANCE)


def test_a_stored_model_folder_trains(recorded):
    config = {
        "model": {"path": "converted"},
        "data": {
            "name": "synthetic",
            "samples": 32,
            "test_samples": 16,
            "classes": 4,
            "height": 8,
            "width": 8,
        },
        "parallel": {"workers": 2, "stages": 2, "microbatches": 2},
        "train": {"batch": 8, "lr": 0.05},
    }
    lines = Path(millrace.train(config)["run_dir"], "metrics.jsonl").read_text().splitlines()
    losses = [event["loss"] for event in map(json.loads, lines) if event["event"] == "eval"]
    assert losses == pytest.approx(recorded["model_folder"], rel=TOLERANCE)
