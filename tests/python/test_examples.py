"""The examples that download nothing. test_examples_slow.py runs the others."""

import ast
import os
import re
import subprocess
import sys
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient

EXAMPLES = Path(__file__).parents[2] / "examples" / "python"


def read_notebook(path):
    return nbformat.read(path, as_version=4)


def code_cells(notebook):
    return [cell for cell in notebook.cells if cell.cell_type == "code"]


def test_every_example_is_under_60_lines():
    sources = {path.name: path.read_text() for path in EXAMPLES.glob("*.py")}
    assert sources
    notebook = read_notebook(EXAMPLES / "tour.ipynb")
    sources["tour.ipynb"] = "\n".join(cell.source for cell in code_cells(notebook))
    assert [name for name, source in sources.items() if len(source.splitlines()) >= 60] == []


def test_the_quickstarts_script_has_the_same_losses_on_two_processes(monkeypatch):
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    command = [EXAMPLES.parents[1] / "scripts/compare_one_line.sh", "--steps", "10"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    assert len(re.findall(r"^  host ", done.stdout, re.MULTILINE)) == 2 and "no layers" not in done.stdout
    assert "as fast as one of these processes" in done.stdout  # not "one host": they share its cores
    losses = list(map(float, re.findall(r"loss (\S+)", done.stdout)))
    without, placed = losses[::2], losses[1::2]
    assert placed == pytest.approx(without, abs=0.0011)  # the last printed digit
    assert placed[1] < 0.8 * placed[0]
    theirs, ours = map(int, re.findall(r"median step (\d+) ms", done.stdout))
    assert f"a step is {theirs / ours:.2f}x as fast" in done.stdout
    assert ("cannot win much here" in done.stdout) == (theirs < 1.05 * ours)


def test_the_notebook_draws_its_plan_and_learns(tmp_path):
    notebook = read_notebook(EXAMPLES / "tour.ipynb")
    nbformat.validate(notebook)
    assert not any(cell.outputs for cell in code_cells(notebook))

    NotebookClient(notebook, timeout=300, resources={"metadata": {"path": tmp_path}}).execute()

    def outputs_of(call):
        return next(cell.outputs for cell in code_cells(notebook) if f"trainer.{call}(" in cell.source)

    assert "<svg" in outputs_of("plan")[-1].data["text/html"]
    assert "\r" in "".join(output.get("text", "") for output in outputs_of("fit"))  # the progress line
    assert ast.literal_eval(outputs_of("evaluate")[-1].data["text/plain"])["accuracy"] > 0.9
    assert list(tmp_path.glob("runs/*/report.html"))
