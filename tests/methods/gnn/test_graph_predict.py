"""`millrace predict` on a graph."""

from pathlib import Path

from runs import answer, read_column, train


def test_a_graph_keeps_its_encoding_when_it_grows():
    Path("graph").mkdir()
    Path("graph/edges.csv").write_text("".join(f"{i:03},{i + 2:03}\n" for i in range(2, 18)))
    rows = "".join(f"{i:03},{i % 7 or 'NA'},{'SC'[i % 2]},{'uv'[i % 2]}\n" for i in range(2, 20))
    nodes = Path("graph/nodes.csv")
    nodes.write_text("id,age,port,label\n" + rows)
    Path("run.toml").write_text('[model]\nname = "gcn"\n[data]\nname = "graph"\npath = "graph"\n')
    train("--run-dir", "run", "parallel.workers=1", "train.epochs=2")
    Path("new.csv").write_text("007\n014\n")
    before = answer("predict", "run", "new.csv")
    assert not before.get("notes")
    nodes.write_text(nodes.read_text() + "001,900,A,a\n")  # isolated, so it changes no other answer
    after = answer("predict", "run", "new.csv", "-o", "out.csv")
    assert after["predictions"] == before["predictions"]
    assert read_column("node") == ["007", "014"]
    for cause in ("has changed", "(`A`, line 20)", "classes: `a`", "`007`"):
        assert cause in " ".join(after["notes"])
