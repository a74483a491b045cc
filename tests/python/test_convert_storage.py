"""The conversion cache and the model folder."""

import json

import pytest
import torch
from converting import Net, around, assert_trains_like_pytorch, classes, numbers
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional as F

from millrace import Error, _native
from millrace._convert import convert, convert_training
from millrace._convert.steps import graphs

pytestmark = pytest.mark.usefixtures("isolated")


# The cache


@pytest.fixture
def builds(monkeypatch):
    calls, build = [], graphs._build
    monkeypatch.setattr(graphs, "_build", lambda *args: calls.append(args) or build(*args))
    return calls


def test_the_cache_serves_other_weights_and_sizes(builds):
    convert_training(Net(), numbers(3, 5), F.mse_loss)
    model = Net()
    converted = convert_training(model, numbers(7, 9), F.mse_loss)
    assert len(builds) == 1
    assert converted.manifest["example"] == {"B": 7, "T": 9}
    assert_trains_like_pytorch(converted, model, numbers(2, 3), F.mse_loss, [1, 1])


def test_the_cache_notices_changed_behaviour(builds):
    def middle(self, hidden):
        return hidden * self.gain * self.table if hidden.shape[1] < self.limit else hidden

    base = {"gain": 2.0, "table": torch.ones(8), "limit": 50}
    for change in ({}, {"gain": 3.0}, {"table": torch.zeros(8)}, {"limit": 60}):
        convert_training(Net(middle, **base | change), numbers(3, 5), F.mse_loss)
    convert_training(Net(middle, **base), numbers(3, 5), F.l1_loss)
    convert_training(Net(middle, **base), numbers(3, 5), F.mse_loss, ["last.bias"])
    assert len(builds) == 6


def test_a_damaged_or_unwritable_cache_only_costs_time(builds, tmp_path, monkeypatch):
    expected = convert_training(Net(), numbers(3), F.mse_loss).manifest
    (file,) = (tmp_path / "cache" / "conversions").iterdir()
    for damage in (file.read_text().replace("aten::tanh", "aten::sinh"), "{", "[]"):
        file.write_text(damage)
        assert convert_training(Net(), numbers(3), F.mse_loss).manifest == expected
    monkeypatch.setenv("MILLRACE_CACHE", str(file))
    assert convert_training(Net(), numbers(3), F.mse_loss).manifest == expected
    assert len(builds) == 5


# The folder


def test_folder(tmp_path):
    model, folder = around(nn.BatchNorm1d(8)), tmp_path / "models" / "net"
    for _ in range(2):
        convert(model, classes(4), folder, nn.CrossEntropyLoss(torch.arange(1.0, 5.0)))
    assert list(folder.parent.iterdir()) == [folder]
    tensors = load_file(folder / "weights.safetensors")
    torch.testing.assert_close({name: tensors[name] for name in model.state_dict()}, dict(model.state_dict()))
    for file, purpose in (("model", "train"), ("evaluate", "evaluate"), ("predict", "predict")):
        manifest = (folder / f"{file}.json").read_text()
        assert json.loads(manifest)["purpose"] == purpose
        _native.Model(manifest, tensors)


def test_prediction_takes_no_targets(tmp_path):
    class Spans(Net):
        def forward(self, x, start_positions=None):
            scores = super().forward(x)
            return scores if start_positions is None else F.cross_entropy(scores, start_positions)

    x, target = classes(4)
    convert(Spans(), {"x": x, "start_positions": target}, tmp_path / "net")
    manifest = json.loads((tmp_path / "net" / "predict.json").read_text())
    assert [entry["name"] for entry in manifest["inputs"]] == ["x"]


def test_folder_leaves_out_what_cannot_be_converted(tmp_path):
    model = Net(lambda self, h: h if self.training or h.sum() > 0 else -h)
    with pytest.warns(UserWarning, match="will not support (evaluation|prediction)"):
        convert(model, classes(4), tmp_path / "net", F.cross_entropy)
    assert {file.name for file in (tmp_path / "net").iterdir()} == {"model.json", "weights.safetensors"}


@pytest.mark.parametrize("name", ["notes.txt", "model.json"])
def test_folder_replaces_nothing_else(tmp_path, name):
    (tmp_path / name).write_text("{}")
    for path in (tmp_path, tmp_path / name):
        with pytest.raises(Error, match="not a model folder"):
            convert(Net(), classes(4), path, F.cross_entropy)
    assert (tmp_path / name).read_text() == "{}"
