"""The entry points of docs/methods.md follow the constraint table. test_method_index_slow.py trains them."""

import json

import pytest
from method_index import ENTRY_POINTS, KEYS, NEED_HOSTS, ROOT

import millrace
from millrace import _native


def test_every_row_names_known_entry_points():
    assert len(ENTRY_POINTS) == (ROOT / "docs/methods.md").read_text().count("\n| **")
    assert set(ENTRY_POINTS.values()) == {"`parallelize`, `Trainer`", "`Trainer`", "command", "builtin only"}
    assert set(KEYS) == {paper for paper, names in ENTRY_POINTS.items() if "`Trainer`" in names}


@pytest.mark.parametrize("paper", KEYS)
def test_a_row_names_parallelize_if_that_accepts_its_keys(paper):
    path = _native.ExecutionPath.PLACED if paper in NEED_HOSTS else _native.ExecutionPath.PARALLELIZE
    arguments = path, json.dumps(KEYS[paper])
    if "`parallelize`" in ENTRY_POINTS[paper]:
        kept = json.loads(_native.keys_for_calls(*arguments))
        kept["parallel"] |= kept["launcher"]  # test_parallelize_rules.py trains with every rule
        assert {table: kept[table] for table in KEYS[paper]} == KEYS[paper]
    else:
        with pytest.raises(millrace.Error, match=r"needs millrace\.Trainer"):
            _native.keys_for_calls(*arguments)
