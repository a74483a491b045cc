"""The examples that download nothing. test_examples_slow.py runs the others."""

import ast
from pathlib import Path

import nbformat
from example_versions import each_version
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


@each_version("tour.ipynb")
def test_the_notebook_draws_its_plan_and_learns(example, tmp_path):
    notebook = read_notebook(example)
    nbformat.validate(notebook)
    assert not any(cell.outputs for cell in code_cells(notebook))

    NotebookClient(notebook, timeout=300, resources={"metadata": {"path": tmp_path}}).execute()

    def outputs_of(call):
        return next(cell.outputs for cell in code_cells(notebook) if f"trainer.{call}(" in cell.source)

    assert "<svg" in outputs_of("plan")[-1].data["text/html"]
    assert "\r" in "".join(output.get("text", "") for output in outputs_of("fit"))  # the progress line
    assert ast.literal_eval(outputs_of("evaluate")[-1].data["text/plain"])["accuracy"] > 0.9
    assert list(tmp_path.glob("runs/*/report.html"))
