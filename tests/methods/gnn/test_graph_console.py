"""What `millrace train` prints for a graph."""

from pathlib import Path

from runs import LABELS, labels, train


def test_an_open_layout_has_a_worker_per_process():
    Path("run.toml").write_text(
        'model.name = "gcn"\ndata = {name = "communities", nodes = 200}\ntrain.epochs = 2'
    )
    output = train("--processes", "2", "--run-dir", "run")
    assert labels(output) == LABELS
    assert "2 workers x 1 thread in 2 processes" in output
    assert "halo nodes" in Path("run/report.html").read_text()
