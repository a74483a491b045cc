"""What the benchmarks share: launching, pairs, results, tables and options."""

import math
import os
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "bench"))

from runner.command import Parser
from runner.hosts import rank_launches
from runner.pairs import check_losses, speedup
from runner.processes import RunError, call
from runner.results import load_results, save_entry, save_results
from runner.tables import markdown, times


def test_ranks_on_one_host_share_a_secret_and_count_their_local_ranks():
    launches = rank_launches(["train"], 3, ["a", "a", "b"])
    assert [each.command[-2:] for each in launches] == [["a", "train"], ["a", "train"], ["b", "train"]]
    assert [each.variables["LOCAL_RANK"] for each in launches] == ["0", "1", "0"]
    assert len({each.variables["MILLRACE_SECRET"] for each in launches}) == 1


def test_a_call_needs_no_log():
    assert call(os.getppid) == os.getpid()
    with pytest.raises(RunError, match=r"^ended with status 3"):
        call(lambda: os._exit(3))


def test_a_speedup_is_the_median_of_the_pairs_and_not_the_ratio_of_the_medians():
    assert speedup([1, 2, 10], [3, 2, 30]) == 3


@pytest.mark.parametrize("loss", [2.1, math.nan])
def test_losses_must_agree_in_the_steps_that_all_sides_have_made(loss):
    check_losses([[3, 2, 1], [3, 2.001]], tolerance=1e-3)
    with pytest.raises(RunError, match="the losses differ"):
        check_losses([[3, 2, 1], [3, loss]], tolerance=1e-3)


def test_an_entry_keeps_the_others_and_a_link_to_the_file(tmp_path):
    file, link = tmp_path / "results.json", tmp_path / "link.json"
    save_results(file, {"a": 1, "b": 2})
    link.symlink_to(file)
    save_entry(link, "b", 3)
    assert load_results(file) == {"a": 1, "b": 3}


def test_a_table_may_repeat_a_name():
    rows = [{"name": "a", "speed": times([2, 1, 4])}, {"name": "a", "speed": times([2])}]
    assert markdown(rows).splitlines()[2:] == ["| a | 2.00x (1.00 to 4.00) |", "| a | 2.00x |"]


def test_a_count_names_its_least_value(capsys):
    parser = Parser()
    parser.add_count("--rounds", 5)
    with pytest.raises(SystemExit):
        parser.parse_args(["--rounds=0"])
    assert "--rounds: expected at least 1, found 0" in capsys.readouterr().err
