"""`millrace map` on builtin and converted models."""

import json
from pathlib import Path
from xml.etree import ElementTree

import torch
from runs import TINY, finish, start

import millrace

EXAMPLES = Path(__file__).parents[3] / "examples"
CHAIN = f"--hardware={EXAMPLES}/hardware/fpga_chain.toml"
ARRAY = f"--hardware={EXAMPLES}/hardware/pe_array.toml"


def mapped(*arguments):
    output = finish(start("map", *arguments, "--json", "-o", "map.svg"))
    assert "Simulated, not measured" in output
    assert "Simulated" in "".join(ElementTree.parse("map.svg").getroot().itertext())
    answer = json.JSONDecoder().raw_decode(output, output.index("{"))[0]
    assert answer["simulated"]
    return answer


def test_vgg16_on_both_accelerators():
    answer = mapped(EXAMPLES / "vgg16.toml", CHAIN)
    assert len(answer["layers"]) == 16
    assert [row["devices"] for row in answer["scaling"]] == list(range(10, 101, 10))
    for row in answer["scaling"]:
        assert row["imbalance"] <= 1.05
        assert row["speedup"] >= 0.95 * row["devices"]
    # Multipliers limit VGG-16's convolutions, and DRAM its linear layers' weights. Pipelining helps neither.
    roofline = 15.35e9 / (1024 * 8) + 119.6e6 / 256
    answer = mapped(EXAMPLES / "vgg16.toml", ARRAY)
    for mapping in ("layer_by_layer", "blocked", "pipeorgan"):
        assert abs(answer[mapping]["cycles"] / roofline - 1) < 0.005


class Residual(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.stem = torch.nn.Conv2d(3, 8, 3, stride=2, padding=1)
        self.norm = torch.nn.BatchNorm2d(8)
        self.depthwise = torch.nn.Conv2d(8, 8, (3, 5), padding=2, dilation=(2, 1), groups=8)
        self.pointwise = torch.nn.Conv2d(8, 8, 1)
        self.head = torch.nn.Linear(8, 10)

    def forward(self, x):
        x = self.norm(self.stem(x)).relu()
        x = x + self.pointwise(self.depthwise(x).relu())
        return self.head(x.mean((2, 3)))


def test_a_converted_model_is_mapped_and_verified():
    batch = (torch.randn(4, 3, 32, 32), torch.zeros(4, dtype=torch.long))
    millrace.convert(Residual(), batch, "folder", loss=torch.nn.functional.cross_entropy)
    trained = mapped("folder", CHAIN, "--set=fpga_chain.devices=7", "--verify")
    assert [(layer["name"], layer["multiplications"]) for layer in trained["layers"]] == [
        ("stem", 256 * 8 * 27),
        ("depthwise", 256 * 8 * 15),
        ("pointwise", 256 * 8 * 8),
        ("head", 80),
    ]
    assert len(trained["devices"]) == 7
    # Without room in the buffer, only pipelining keeps a tensor out of DRAM.
    settings = ["--set=pe_array.buffer_bytes=1024", "--set=pe_array.dram_bytes_per_cycle=1"]
    tiled = mapped("folder", ARRAY, *settings, "--verify")
    assert [len(segment["layers"]) for segment in tiled["pipeorgan"]["segments"]] == [3, 1]
    for answer in (trained, tiled):
        assert answer["verification"]["passed"]
        assert answer["verification"]["computations"] > 0


def test_a_wrong_setting_is_named():
    Path("run.toml").write_text(TINY)
    output = finish(start("map", "run.toml", ARRAY, "--set=pe_array.rows=0"), status=2)
    assert "pe_array.rows" in output
