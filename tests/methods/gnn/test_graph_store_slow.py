"""BGL's host cache in three processes, two of which share a network namespace."""

import json
import os
import re
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[3] / "bench"))

from runner.links import linked_namespaces
from runner.program import Millrace


@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
def test_the_host_cache_saves_remote_rows_and_changes_no_loss(tmp_path):
    program = Millrace(os.environ["MILLRACE"], tmp_path, timeout_s=300)
    cluster = tmp_path / "cluster.json"
    cluster.write_text(json.dumps({"level": [{"size": 3, "bandwidth_bytes_per_s": 1e8}]}))

    def train(name, *options):
        settings = ["parallel.graph=bgl", "parallel.workers=3", f"parallel.cluster={cluster}"]
        settings += ["train.batch=24", "train.epochs=3", *options]
        command = ["train", "tests/methods/gnn/torch/graph.toml", "--json", "--verbose"]
        command += [f"--run-dir={tmp_path / name}", *(f"--set={each}" for each in settings)]
        with linked_namespaces("1gbit") as (first, second):
            program.output(command, [first, first, second])
        events = map(json.loads, (tmp_path / name / "metrics.jsonl").read_text().splitlines())
        counts = re.findall(r"(graph store|host cache): ([\d,]+)", program.log.read_text())
        losses = [event["loss"] for event in events if event["event"] in ("step", "eval")]
        return losses, {what: int(count.replace(",", "")) for what, count in counts}

    expected, _ = train("replicated")
    direct_losses, direct = train("direct", "graph.store=partitioned", "graph.host_cache_share=0")
    cached_losses, cached = train("cached", "graph.store=partitioned", "graph.host_cache_share=1")
    assert len(expected) > 30
    assert direct_losses == expected
    assert cached_losses == expected
    assert cached["host cache"] > 0
    assert cached["graph store"] + cached["host cache"] == direct["graph store"]
