"""Which sizes a conversion leaves open."""

import pytest
import torch
from parallelizing import assert_same_script
from torch import nn
from torch.nn import functional

from millrace._convert import convert_training, eager_step
from millrace._convert.check.layer_runner import LayerRunner


def shapes_of(conversion):
    return [entry["shape"] for entry in conversion.manifest["inputs"]]


def assert_right_on(conversion, model, batch, loss):
    inputs = conversion.flatten(batch)
    conversion.native.check(inputs)
    microbatch = conversion.native.microbatch(inputs, 0, len(inputs[0]))
    found = LayerRunner(conversion.native, conversion.manifest, conversion.tensors).step([microbatch], {})
    value, gradients = eager_step(model, batch, loss, conversion, seed=0, step=0, part_sizes=[len(inputs[0])])
    assert float(found.outputs[0]) == pytest.approx(value, rel=1e-5)
    torch.testing.assert_close(found.gradients, gradients)


class Segmenter(nn.Module):
    def __init__(self):
        super().__init__()
        self.down, self.head = nn.Conv2d(3, 4, 3, 2, 1), nn.Conv2d(4, 3, 1)

    def forward(self, x):
        features = functional.max_pool2d(self.down(x).tanh(), 2)
        features = features * functional.adaptive_avg_pool2d(features, 1)
        return functional.interpolate(self.head(features), x.shape[2:], mode="bilinear")


def regions(height, width):
    return torch.randn(4, 3, height, width), torch.randint(3, (4, height, width))


def test_image_sizes_open_once_they_have_changed():
    model, loss = Segmenter(), functional.cross_entropy
    earlier = [tensor.shape for tensor in regions(12, 16)]
    same = convert_training(model, regions(12, 16), loss, earlier_shapes=earlier)
    assert shapes_of(same) == [["B", 3, 12, 16], ["B", 12, 16]]
    other = convert_training(model, regions(16, 16), loss, earlier_shapes=earlier)
    assert shapes_of(other) == [["B", 3, "T", "T2"], ["B", "T", "T2"]]
    for size in [(9, 31), (40, 22)]:
        assert_right_on(other, model, regions(*size), loss)


class Messages(nn.Linear):
    def forward(self, x, edges):
        x = super().forward(x)
        return x.index_add(0, edges[1], x[edges[0]]).tanh()


def test_node_and_edge_counts_are_open():
    def graph(nodes, edges):
        return (torch.randn(nodes, 4), torch.randint(nodes, (2, edges))), torch.randint(3, (nodes,))

    model, loss = Messages(4, 3), functional.cross_entropy
    assert_right_on(convert_training(model, graph(20, 50), loss), model, graph(31, 17), loss)


class Attention(nn.Linear):
    def forward(self, x, mask, bias):
        heads = super().forward(x).unflatten(2, (2, 4)).transpose(1, 2)
        return (heads @ heads.mT + mask + bias).softmax(-1) @ heads


def test_masks_and_position_biases_are_not_images():
    def arguments(count, length):
        shapes = [(count, length, 8), (count, 1, length, length), (1, 2, length, length)]
        return tuple(map(torch.randn, shapes))

    def script(wrap):
        model = wrap(Attention(8, 8))
        yield from (model(*arguments(*size)) for size in [(4, 10), (3, 17)])

    assert assert_same_script(script, tolerance=1e-5)[0].conversions == 1
