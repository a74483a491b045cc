"""Exchange rules around the script's own optimizer. rule_programs.py has their references."""

import re
import subprocess
from pathlib import Path

import pytest
from parallelizing import mlp
from torchrun import torchrun
from training import only_with_full

import millrace

REGISTRY = Path(__file__).parents[2] / "millrace/planning/rule/builtin.def"
RULES = re.findall(r'(?m)^RULE\("(.+?)"', REGISTRY.read_text())


@only_with_full
def test_every_rule_runs_under_torchrun_and_eleven_match_their_definitions():
    command = [*torchrun(), "--nproc-per-node=3", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
    command += ["--local-addr=127.0.0.1", Path(__file__).with_name("rule_programs.py")]
    result = subprocess.run(command, capture_output=True, text=True, timeout=400)
    assert result.returncode == 0 and "Traceback" not in result.stderr, result.stderr
    assert set(result.stdout.split()) == {"checked", *RULES} - {"bsp"}


@pytest.mark.parametrize(("keys", "needs"), [({"rule": "diloco"}, "torchrun"), ({"codec": "fp16"}, "hosts")])
def test_one_process_refuses_a_rule_and_a_codec(keys, needs):
    with pytest.raises(millrace.Error, match=rf"needs millrace\.Trainer, or {needs}"):
        millrace.parallelize(mlp(), parallel=keys)
