"""A run notices when its model, data or files are not those of its checkpoint or of process 0."""

import json
import random
import shutil
from pathlib import Path

import pytest
from PIL import Image
from runs import TWO_STAGES, events, finish, latest, start, start_hosts, train, weights

TEXT = """
[model]
name = "gpt"
[data]
name = "text"
path = "text.txt"
length = 8
[train]
batch = 4
max_steps = 1
"""
SMALL_GPT = ["model.layers=1", "model.width=12"]
IMAGES = """
[model]
name = "mlp"
depth = 2
width = 32
[data]
name = "image-folder"
path = "pets"
[train]
batch = 8
epochs = 2
"""


def write_text(seed=0):
    Path("run.toml").write_text(TEXT)
    Path("text.txt").write_text("".join(random.Random(seed).choices("abc ", k=2000)))


def write_images(folder, rows=None):
    pets = Path(folder, "pets")
    pets.mkdir(parents=True, exist_ok=True)
    for number in range(40):
        Image.frombytes("L", (4, 4), random.Random(number).randbytes(16)).save(pets / f"{number}.png")
    rows = rows or [f"{number}.png,{'cat' if number % 3 else 'dog'}" for number in range(40)]
    (pets / "labels.csv").write_text("\n".join(["file,label", *rows, ""]))
    Path(folder, "run.toml").write_text(IMAGES)
    return rows


def evaluate(run, cwd="."):
    output = finish(start("eval", run, "--json", cwd=cwd))  # with the text of standard error
    return json.JSONDecoder().raw_decode(output, output.index("{"))[0]


def test_a_run_that_omits_the_top_k_ratio_keeps_the_default_of_its_release():
    top_k = [*TWO_STAGES, "parallel.microbatches=1", "parallel.boundary_codec=top-k"]
    train(*top_k, "--run-dir", "new")
    shutil.copytree("new", "old")
    file = latest("old") / "manifest.json"
    manifest = json.loads(file.read_text())
    del manifest["identity"]["values"]["parallel.boundary_ratio"]
    file.write_text(json.dumps(manifest))
    for run, ratio in (("new", 4), ("old", 100)):
        assert "boundary_ratio" not in train(*top_k, "train.epochs=2", "--resume", run)
        assert f"boundary_ratio = {ratio}\n" in Path(run, "config.toml").read_text()
    assert weights("old") != weights("new")


def test_model_options_and_data_must_stay_and_other_changes_are_listed():
    write_text()
    train(*SMALL_GPT, "model.heads=2", "--run-dir", "run")
    resume = [*SMALL_GPT, "train.max_steps=2", "--resume", "run"]
    assert "model.heads = 2, this run has 6" in train(*resume, status=2)
    write_text(seed=1)
    assert "data.train" in train(*resume, "model.heads=2", status=2)
    write_text()
    assert "train.lr = 0.01 (was 0.05)" in train(*resume, "model.heads=2", "train.lr=0.01")
    logged = " ".join(event["text"] for event in events("run", "note"))
    assert "train.lr = 0.01 (was 0.05)" in logged
    assert "resumed from" in logged


def test_hosts_with_rows_in_another_order_train_the_same_and_other_labels_are_rejected():
    rows = write_images("a")
    write_images("b", rows[::-1])
    for process in start_hosts(["a", "b"], *TWO_STAGES, "--run-dir", "run"):
        finish(process)
    write_images(".")
    train(*TWO_STAGES, "--run-dir", "alone")
    assert weights("a/run") == weights("alone")

    write_images("b", [row.replace("dog", "cat") for row in rows[:20]] + rows[20:])
    for process in start_hosts(["a", "b"], *TWO_STAGES, "--run-dir", "other"):
        output = finish(process, 2)
        assert "process 1 on host" in output
        assert "labels.csv" in output


def test_a_run_resumes_when_another_host_becomes_process_0():
    for epochs, folders in enumerate(["ab", "ba", "ab"], 1):
        words = [*TWO_STAGES, f"train.epochs={epochs}", "--run-dir", "run", "--resume", "auto"]
        first, _ = (finish(process) for process in start_hosts(folders, *words))
        assert ("had the newest checkpoint" in first) == (epochs > 1), first
    train(*TWO_STAGES, "train.epochs=3", "--run-dir", "alone")
    assert weights("a/run") == weights("alone")


def test_hosts_with_other_plan_files_are_rejected():
    for folder, stages in (("a", 1), ("b", 2)):
        train("parallel.workers=2", f"parallel.stages={stages}", "--run-dir", folder)
    for process in start_hosts(["a", "b"], "parallel.workers=2", "parallel.plan=plan.json"):
        assert "`plan.json` with digest" in finish(process, 2)


def test_hosts_with_other_schedule_files_are_rejected(has_methods):
    if not has_methods:
        pytest.skip("built without the methods")
    for folder, warm_up in (("a", "M"), ("b", "1")):
        Path(folder).mkdir()
        Path(folder, "own.sched").write_text(
            'schedule "own" placement linear forwards { repeat M { F(r) } }'
            f" backwards {{ repeat M {{ B(r) }} }} warm_up {warm_up}"
        )
    for process in start_hosts(["a", "b"], *TWO_STAGES, "parallel.schedule=own.sched"):
        assert "`own.sched` with digest" in finish(process, 2)


def test_a_run_inside_its_class_folders_prints_them_and_is_no_class_itself():
    for number, label in enumerate(["cat", "dog", "tiger"] * 6):
        Path(label).mkdir(exist_ok=True)
        Image.new("L", (4, 4), number).save(f"{label}/{number}.png")
    Path("run.toml").write_text(IMAGES.replace('"pets"', '"."'))
    classes = "`cat` (6), `dog` (6), `tiger` (6)"
    assert classes in train()
    assert classes in train("--resume", "runs/run", "--run-dir", "more", "train.epochs=3")
    assert "notes" not in evaluate("more")


def test_eval_follows_the_data_and_reports_changes():
    rows = write_images(".")
    train("--run-dir", "run")
    expected = evaluate("run")
    assert "notes" not in expected

    Path("elsewhere/pets").mkdir(parents=True)  # not the run's
    assert evaluate("../run", cwd="elsewhere") == expected
    write_images(".", sorted(rows))
    assert evaluate("run") == expected

    write_images(".", [row.replace("cat", "tabby") for row in rows])
    output = finish(start("eval", "run"), 2)
    assert "`cat`" in output
    assert "`tabby`" in output
    write_images(".", [row.replace("dog", "hound") for row in rows])  # the numbers stay
    assert "`hound`" in evaluate("run")["notes"][0]

    shutil.rmtree("pets")
    assert "pets" in finish(start("eval", "run"), 2)
