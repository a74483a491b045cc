"""A file of another format is rejected with a line of Python, which converts it."""

import contextlib
import re
import sqlite3
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import torch
from runs import finish, start

FRAME = pd.DataFrame({"a": np.arange(40) % 7 / 4, "b": np.arange(40) % 5 / 2, "label": np.arange(40) % 2})
TENSORS = {f"{part}.input": FRAME[["a", "b"]].to_numpy("float32") for part in ("train", "test")}
TENSORS |= {f"{part}.target": FRAME["label"].to_numpy(copy=True) for part in ("train", "test")}
MLP = 'name = "mlp"\ndepth = 1'


def write_stream(file):
    table = pa.Table.from_pandas(FRAME)
    with pa.ipc.new_stream(file, table.schema) as stream:
        stream.write_table(table)


def write_database(file):
    with contextlib.closing(sqlite3.connect(file.name)) as database:
        FRAME.to_sql("my rows", database, index=False)


WRITERS = {
    "Parquet": FRAME.to_parquet,
    "Feather": FRAME.to_feather,
    "Arrow stream": write_stream,
    "NumPy array": lambda file: np.save(file, FRAME.to_numpy()),
    "npz": lambda file: np.savez(file, x=FRAME[["a", "b"]], y=FRAME["label"]),
    "pickle": FRAME.to_pickle,
    "SQLite": write_database,
    "Stata": lambda file: FRAME.to_stata(file, write_index=False, version=118),
    "JSON": FRAME.to_json,
    "XML": lambda file: FRAME.to_xml(file, index=False, parser="etree"),
}


def convert_and_load(name, write, dataset, model=MLP):
    """Returns what a dry run prints for the converted file."""
    path = Path("my data")
    with path.open("wb") as file:
        write(file)
    Path("run.toml").write_text(
        f'[model]\n{model}\n[data]\n{dataset}\npath = "{path}"\n[parallel]\nworkers = 1\n[train]\nbatch = 4\n'
    )
    message = finish(start("train", "run.toml", "--dry-run"), 2)
    assert name in message
    exec(re.search("in Python: `(.*)`", message)[1], {})
    (converted,) = Path().glob("my data.*")
    return finish(start("train", "run.toml", "--dry-run", "--set", f'data.path="{converted}"'))


# The line leaves its file and its database to the end of the interpreter.
pytestmark = pytest.mark.filterwarnings(
    "ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"
)


@pytest.mark.parametrize("name", WRITERS)
def test_a_table(name):
    printed = convert_and_load(name, WRITERS[name], 'name = "csv"')
    assert "2 features" in printed
    assert "2 classes in 32 training and 8 test samples" in printed


def test_text():
    frame = pd.DataFrame({"id": range(20), "text": ["nine char"] * 20})
    model = 'name = "gpt"\nlayers = 1\nwidth = 8\nheads = 1\nlength = 8'
    convert_and_load("Parquet", frame.to_parquet, 'name = "text"\nlength = 8', model)
    assert Path("my data.txt").read_text() == "\n".join(frame["text"])


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("npz", lambda file: np.savez(file, **TENSORS)),
        ("torch.save", lambda file: torch.save({k: torch.tensor(v) for k, v in TENSORS.items()}, file)),
    ],
)
def test_tensors(name, write):
    convert_and_load(name, write, 'name = "tensors"')
