"""A trained run needs no training data: in `predict`, and in plain PyTorch by the documented recipe."""

import csv
import json
import os
import random
import re
import shutil
from pathlib import Path

import pytest
import torch
from PIL import Image
from runs import FULL, answer, contents, events, finish, latest, read_column, start, train
from safetensors.torch import load_file, save_file

PAGE = Path(__file__).parents[2] / "docs" / "predict.md"
RECIPE = {}
exec(re.search(r"```python run\n(.*?)```", PAGE.read_text(), re.DOTALL)[1], RECIPE)
CLASSES = ['=SUM(1,"2")', "-1", "caf\u00e9"]
full_only = pytest.mark.skipif(not FULL, reason="runs with MILLRACE_FULL=1")


def run(*words, status=0):
    return finish(start(*words), status)


def train_on(dataset, path, *settings):
    Path("run.toml").write_text(
        f'[model]\nname = "mlp"\ndepth = 2\nwidth = 16\n[data]\nname = "{dataset}"\npath = "{path}"\n'
        "[parallel]\nworkers = 1\n[train]\nbatch = 8\nepochs = 20\nlr = 0.1\ncheckpoint_every_epochs = 0\n"
    )
    train("--run-dir", "run", *settings)


def write_table(label, shift=0):
    """Returns the labels. Each follows from the row's group, which shows in `mass` and `port`."""
    draw = random.Random(1).random
    rows = [
        [f"@{i}", 500 + shift + i % 3 * 90 + draw(), "SCQ"[i % 3], draw() if i % 7 else "NA", label(i)]
        for i in range(60)
    ]
    rows[4][2] = ""
    with Path("table.csv").open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([["id", "mass", "port", "age", "label"], *rows])
    return [row[-1] for row in rows]


def in_pytorch(reader, path):
    return RECIPE["predict"]("run/model.safetensors", RECIPE[reader], path)


def test_a_table_with_text_and_missing_values():
    labels = write_table(lambda i: CLASSES[i % 3])
    train_on("csv", "table.csv")
    Path("table.csv").rename("new.csv")
    predictions = answer("predict", "run", "new.csv", "-o", "out.csv")["predictions"]
    assert [each["name"] for each in predictions] == labels
    assert read_column("name") == ["'" + CLASSES[0], *CLASSES[1:]] * 20
    assert read_column("id") == [f"'@{i}" for i in range(60)]
    run("export", "run")
    assert in_pytorch("read_table", "new.csv") == labels


def test_a_regression_keeps_its_scaling_when_the_table_changes():
    def price(i):
        return 1000.5 + i % 3 * 100 + i / 64

    labels = write_table(price)
    train_on("csv", "table.csv")
    Path("table.csv").rename("new.csv")
    write_table(lambda i: price(i) + 5000, shift=1)
    run("predict", "run", "new.csv", "-o", "out.csv")
    values = list(map(float, read_column("value")))
    assert values == pytest.approx(labels, abs=50)  # nearest to its own group
    run("export", "run")
    assert in_pytorch("read_table", "new.csv") == pytest.approx(values, rel=1e-6)  # float32 rounding
    changed = answer("eval", "run")  # a new fit would hide the shift
    assert changed["rmse"] == pytest.approx(5000, abs=50)
    assert "has changed" in changed["notes"][0]


def test_json_lines_with_dates_and_booleans():
    rows = [
        {"day": f"20{10 + i % 2 * 10}-03-{1 + i % 28:02}", "on": i % 4 < 2, "label": "abcd"[i % 4]}
        for i in range(60)
    ]
    Path("table").write_text("".join(json.dumps(row) + "\n" for row in rows))
    train_on("csv", "table")
    labels = [row["label"] for row in rows]
    assert [each["name"] for each in answer("predict", "run", "table")["predictions"]] == labels
    Path("new.csv").write_text(
        "on,day\n" + "".join(f"{str(row['on']).upper()},{row['day']}\n" for row in rows)
    )
    run("export", "run")
    assert in_pytorch("read_table", "new.csv") == labels


@full_only
def test_a_long_table_is_predicted_in_parts():
    labels = write_table(lambda i: "abc"[i % 3])
    train_on("csv", "table.csv")
    header, *rows = Path("table.csv").read_text().splitlines(keepends=True)
    Path("first.csv").write_text("mass,port,age\n500,S,1\n")  # without IDs
    Path("new.csv").write_text("".join([header, *rows * 1200]))  # more answers than stay in memory
    printed = run("predict", "run", "first.csv", "new.csv", "-o", "out.csv")
    assert "... and 71,981 more" in printed
    assert printed.count("probability") == 20
    assert read_column("name") == ["a", *labels * 1200]
    assert read_column("sample") == ["0", *map(str, range(72_000))]
    assert read_column("id")[:2] == ["", "'@0"]
    result = answer("predict", "run", "new.csv", "-o", "out.safetensors")
    assert [each["name"] for each in result["predictions"]] == labels * 1200
    assert load_file("out.safetensors")["output0"].argmax(1).equal(torch.arange(72_000) % 3)
    with Path("new.csv").open("a") as file:
        file.write("x,heavy,S,1,a\n")
    assert "new.csv:72002" in run("predict", "run", "new.csv", "-o", "failed.csv", status=2)
    assert not list(Path().glob("failed*"))


def test_a_run_keeps_an_encoding_that_a_new_fit_would_not_give():
    Path("table.csv").write_text(
        "day,on,y\n" + "".join(f"2024-02-0{1 + i % 3},{i % 2 == 0},{i % 2}\n" for i in range(40))
    )
    train_on("csv", "table.csv", 'data.text_columns=["day","on"]')
    expected = answer("predict", "run", "table.csv")
    # Earlier releases made categories of these columns by themselves.
    config, manifest = Path("run/config.toml"), latest("run") / "manifest.json"
    config.write_text(re.sub("text_columns.*", "", config.read_text()))
    stored = json.loads(manifest.read_text())
    stored["identity"]["values"]["data.text_columns"] = ""
    manifest.write_text(json.dumps(stored))
    assert answer("predict", "run", "table.csv") == expected
    for epochs in (21, 22):
        assert "5 features" in train("--resume", "run", f"train.epochs={epochs}")
    assert "data.train" in train("--resume", "run", "train.epochs=23", "data.drop_columns=day", status=2)


@pytest.mark.parametrize(("resize", "channels"), [("crop", 3), pytest.param("stretch", 1, marks=full_only)])
def test_an_image_folder(resize, channels):
    files = [f"{name}/{i}.png" for name in ("cat", "dog") for i in range(8)]
    for i, file in enumerate(files):
        Path("pets", file).parent.mkdir(parents=True, exist_ok=True)
        Image.frombytes("RGBA", (5 + i, 11), random.Random(i).randbytes(44 * (5 + i))).save(f"pets/{file}")
    transform = [f"resize={resize}", f"channels={channels}", "size=[4,6]", "mean=0.3", "background=40"]
    train_on("image-folder", "pets", "data.augment=crop-mirror", *(f"data.{each}" for each in transform))
    Path("pets").rename("new")
    files = [f"new/{file}" for file in files]
    run("export", "run")
    stored = json.loads((latest("run") / "manifest.json").read_text())["identity"]["values"]
    transform = json.loads(stored["run.preprocessing"])["transform"]
    for file in files:
        save_file({"input": RECIPE["read_image"](file, transform).contiguous()}, file + ".safetensors")
    result = answer("predict", "run", *files, *(file + ".safetensors" for file in files), "-o", "out.npy")
    assert "out.npy is written as safetensors" in result["notes"][0]
    of_images, of_recipe = load_file("out.npy")["output0"].chunk(2)
    assert of_images.equal(of_recipe)
    names = [each["name"] for each in result["predictions"][: len(files)]]
    assert [in_pytorch("read_image", file)[0] for file in files] == names


@full_only
def test_no_output_replaces_an_input():
    write_table(lambda i: CLASSES[i % 3])
    train_on("csv", "table.csv")
    shutil.copy("table.csv", "new.csv")
    Path("soft.csv").symlink_to("new.csv")
    os.link("table.csv", "hard.csv")
    tensors = latest("run") / "tensors.safetensors"
    before = contents(".")
    for output in ("./new.csv", "soft.csv", "hard.csv", "run/config.toml", tensors):
        assert "would overwrite" in run("predict", "run", "new.csv", "-o", output, status=2)
    for words in (["table.csv"], ["run/checkpoints/latest"], [tensors, "--max-shard-bytes", 99]):
        assert "would overwrite" in run("export", "run", "-o", *words, status=2)
    assert contents(".") == before


@full_only
def test_resuming_rejects_a_table_with_another_scaling():
    write_table(lambda i: CLASSES[i % 3])
    train_on("csv", "table.csv")
    assert answer("eval", "run")["loss"] == pytest.approx(events("run", "eval")[-1]["loss"], rel=1e-6)
    write_table(lambda i: CLASSES[i % 3], shift=64)
    assert "data.train" in train("--resume", "run", "train.epochs=21", status=2)


@full_only
def test_a_run_without_stored_preprocessing_reads_its_table_as_then_and_reports_changes():
    rows = "id,x,y\n" + "".join(f"{i},{i % 5},{i % 2}\n" for i in range(40))
    Path("table.csv").write_text(rows)
    train_on("csv", "table.csv", "data.detect=false")  # `id` is a feature
    expected = answer("predict", "run", "table.csv")
    config, manifest = Path("run/config.toml"), latest("run") / "manifest.json"
    config.write_text(config.read_text().replace("detect = false", ""))
    stored = json.loads(manifest.read_text())
    del stored["identity"]["values"]["run.preprocessing"], stored["identity"]["values"]["data.detect"]
    manifest.write_text(json.dumps(stored))
    assert answer("predict", "run", "table.csv") == expected
    Path("table.csv").write_text(rows + "90,9,1\n" * 9)
    assert "may be wrong" in answer("predict", "run", "table.csv")["notes"][0]
    assert "no preprocessing" in answer("export", "run")["notes"][0]
