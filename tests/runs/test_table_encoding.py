"""A table is read in the encoding that the user names, or that its stored run was trained on."""

import json
import re
from pathlib import Path

from runs import answer, finish, start, train, weights

NAMES = ["Gr\u00f6\u00dfe", "K\u00e4se"]
CONFIG = '[model]\nname = "mlp"\ndepth = 1\n[data]\nname = "csv"\npath = "t.csv"\n[train]\nbatch = 8\n'


def write_table(encoding):
    rows = "".join(f"{n % 7 + 1}.010;{NAMES[n % 2]}\n" for n in range(20))
    Path("t.csv").write_text("x;label\n" + rows, encoding)
    Path("run.toml").write_text(CONFIG)


def test_the_user_names_the_encoding():
    write_table("cp1252")
    assert "t.csv:2: data.encoding: byte 0xf6" in train(status=2)
    train("data.encoding=windows-1252", "data.decimal=,", "--run-dir", "run")
    assert "t.csv:2: --encoding: " in finish(start("predict", "run", "t.csv"), 2)
    named = answer("predict", "run", "t.csv", "--encoding", "cp1252")["predictions"]
    assert {row["name"] for row in named} <= set(NAMES)
    write_table("utf-8")
    assert answer("predict", "run", "t.csv")["predictions"] == named


def test_a_run_that_recorded_no_encoding_resumes():
    write_table("cp1252")
    as_guessed = ["data.encoding=windows-1252", "data.strict=false"]
    train(*as_guessed, "train.epochs=3", "--run-dir", "whole")
    train(*as_guessed, "train.epochs=1", "--run-dir", "run")
    config = Path("run/config.toml")
    config.write_text(re.sub(r"(?m)^(encoding|strict) = .*\n", "", config.read_text()))
    for file in Path("run/checkpoints").glob("step-*/manifest.json"):
        manifest = json.loads(file.read_text())
        for key in ("encoding", "strict", "date_order", "label_missing"):
            del manifest["identity"]["values"][f"data.{key}"]
        file.write_text(json.dumps(manifest))
    assert "changed" not in finish(start("eval", "run"))
    for epochs in (2, 3):
        train(f"train.epochs={epochs}", "--run-dir", "run", "--resume", "auto")
    assert weights("run") == weights("whole")
