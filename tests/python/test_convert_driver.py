"""The driver builds the graphs of a step and of a call alike."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from millrace._convert import convert_training
from millrace._convert.calls.arguments import BatchDim, graph_inputs
from millrace._convert.calls.search import convert_call
from millrace._convert.check.layer_runner import LayerRunner

pytestmark = pytest.mark.usefixtures("isolated")


def manifest_of_step(model, x):
    return convert_training(model, (x, x), F.mse_loss).manifest


def manifest_of_call(model, x):
    computation = convert_call(model, (x,), {}, None, [], must_divide=False).computation
    outputs, inputs = computation.trace.outputs, graph_inputs([x], [BatchDim(0)])
    return computation.graphs(outputs, outputs, inputs, model.state_dict()).manifest


@pytest.mark.parametrize("manifest_of", [manifest_of_step, manifest_of_call])
def test_a_batch_stays_whole_if_its_parts_give_other_results(monkeypatch, manifest_of):
    forward = LayerRunner.forward

    def wrong_if_divided(*args):
        found = forward(*args)
        return [[len(found) * tensor for tensor in outputs] for outputs in found]

    monkeypatch.setattr(LayerRunner, "forward", wrong_if_divided)
    model, x = nn.Linear(4, 4), torch.randn(6, 4)
    built = manifest_of(model, x)
    assert "depends on other samples: when the batch is divided" in built["whole_batch"]
    assert manifest_of(model, x) == built  # from the cache
