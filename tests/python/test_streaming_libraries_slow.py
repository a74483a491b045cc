"""Transformers, PEFT, TRL, Lightning and Accelerate, with frozen weights that are streamed."""

import pytest
from parallelizing import assert_same_script
from test_hosts_libraries_slow import CASES

pytestmark = pytest.mark.filterwarnings("ignore:millrace.*runs in Python")  # generation does


@pytest.mark.parametrize("name", [name for name in CASES if "adapter" in name])
def test_library(name, capsys, monkeypatch):
    monkeypatch.setattr("test_hosts_libraries_slow.BLOCKS", 20)
    monkeypatch.setattr("millrace._parallel.calls.deferred.LEAST_FLOPS", 0)  # as for a large model
    for explanation in assert_same_script(CASES[name], {"memory_bytes": 3.2e6}, None, 1e-4):
        assert explanation.native_share == 1
    assert "streamed from their files" in capsys.readouterr().out
