"""`millrace tune` with several processes, a damaged cache, --compare and wrong input."""

import shutil
from pathlib import Path

import pytest
from runs import TINY, finish, start_hosts, train, weights
from tuning import MLP, ONE_RANK, cache_as_winners, kernels, losses, records, tune


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path / "cache"))
    (tmp_path / "run.toml").write_text(TINY)


def test_all_processes_use_the_schedules_of_process_0(monkeypatch):
    settings = [*MLP, "parallel.workers=2", "parallel.plan=data-parallel", "parallel.schedule=1f1b"]
    tune(*settings)
    cache_as_winners(depth_block=16)
    monkeypatch.setenv("MILLRACE_CACHE", "cache")  # each process's own
    for folder in ("both0", "both1", "first0"):
        shutil.copytree("cache", f"{folder}/cache")
    for name in ("both", "first"):
        for process in start_hosts([f"{name}0", f"{name}1"], "--run-dir", "run", *settings):
            finish(process)
    assert kernels("first0/run")["schedules"]
    assert losses("first0/run") == losses("both0/run")


def test_a_damaged_record_is_reported_and_only_its_task_is_tuned_again():
    tune(*ONE_RANK)
    before = records()
    damaged = min(before)
    damaged.write_text("{")
    assert "damaged tuning record" in tune(*ONE_RANK, flags=["-o", "plan.json"])
    after = records()
    assert after.pop(damaged)["shape"] == before.pop(damaged)["shape"]
    for record in (*before.values(), *after.values()):
        del record["used"]  # the winners are timed together again
    assert after == before
    assert Path(f"{damaged}.damaged").read_text() == "{"
    assert len(kernels(".").get("schedules", [])) == sum(record["used"] for record in records().values())


def test_without_a_compiler_the_precompiled_kernels_are_tuned(monkeypatch):
    monkeypatch.setenv("CXX", "no-such-compiler")
    assert tune(*ONE_RANK, generates=True).count("cannot start the C++ compiler") == 1
    assert records()
    assert not any("compiled" in record for record in records().values())


def test_no_code_comes_from_a_plan_or_from_a_cache_that_others_can_write(monkeypatch):
    tune(*ONE_RANK)
    cache_as_winners(depth_block=16, generated=True)
    tune(*ONE_RANK, flags=["-o", "plan.json"], generates=True)
    planned = ["--verbose", "--plan", "plan.json", *ONE_RANK]
    assert "generated kernels: " in train("--run-dir", "own", *planned)

    Path("cache/generated-kernels").chmod(0o777)
    output = train("--run-dir", "open", *planned)
    assert "other users can write" in output
    assert "generated kernels: " not in output
    assert "other users can write" in tune(*ONE_RANK, generates=True, status=2)

    monkeypatch.setenv("MILLRACE_CACHE", "empty")
    assert "generated kernels" not in train("--run-dir", "elsewhere", *planned)
    assert weights("own") == weights("open") == weights("elsewhere")


def test_the_comparison_reports_every_search_and_caches_no_schedule():
    output = tune(*ONE_RANK, flags=["--compare"])
    for word in ("random", "genetic", "regression", "rank", "transfer", "Spearman", "naive loop"):
        assert word in output
    assert not records()


def test_a_run_without_tunable_kernels_is_refused():
    assert "train.dtype" in tune("train.dtype=float64", status=2)
    assert "train.kernels" in tune("train.kernels=libtorch", status=2)
