"""`millrace verify` on ZeRO combined with pipelines, tensor parallelism, tied weights and clipping."""

from itertools import product
from pathlib import Path

import pytest
from runs import FULL, finish, start

# Each block has about 1 MiB of float64 weights, so a stage has several ZeRO units.
TIED_GPT = """
[model]
name = "gpt"
layers = 4
width = 104
heads = 2
tied = true
[data]
name = "text"
path = "{path}"
length = 6
[train]
batch = 4
clip_norm = 0.05
optimizer = "adam"
lr = 0.001
[parallel]
schedule = "1f1b"
"""
LAYOUTS = {
    "three-axes-zero-1": (
        'workers = 8\nstages = 2\nreplicas = 2\nsplit = "tensor"\nsplit_parts = 2\n'
        'microbatches = 2\nshard = "zero-1"\n'
    ),
    "zero-3": 'workers = 4\nplan = "data-parallel"\nshard = "zero-3"\n',
}


@pytest.mark.parametrize(
    ("layout", "processes"),
    list(product(LAYOUTS, [1, 2])) if FULL else [("three-axes-zero-1", 1), ("zero-3", 2)],
)
def test_tied_gpt_equals_the_reference(layout, processes):
    text = Path(__file__).parents[1] / "tools" / "verify" / "text.txt"
    Path("run.toml").write_text(TIED_GPT.format(path=text) + LAYOUTS[layout])
    output = finish(start("verify", "run.toml", "--steps", 2, "--processes", processes))
    assert "equal: 2 steps" in output
