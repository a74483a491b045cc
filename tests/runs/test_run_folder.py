"""Which folder a run writes, and that it harms no other."""

import signal
from pathlib import Path

from runs import contents, events, finish, start, train, train_command, wait_until, weights


def test_simultaneous_runs_get_folders_of_their_own():
    for process in [start(*train_command()) for _ in range(3)]:
        finish(process)
    assert sorted(path.name for path in Path("runs").iterdir()) == ["run", "run-2", "run-3"]


def test_a_folder_in_use_is_rejected():
    endless = ["train.epochs=1000000", "--resume", "auto", "--run-dir", "run"]
    first = start(*train_command(*endless))
    try:
        wait_until(lambda: events("run", "checkpoint"), first)
        first.send_signal(signal.SIGSTOP)
        assert "another run is writing" in train(*endless, status=2)
    finally:
        first.kill()
        first.communicate()


def test_resuming_into_another_run_leaves_it_untouched():
    train("--run-dir", "a")
    train("train.epochs=3", "--run-dir", "b")
    before = contents("b")
    assert "another run" in train("--resume", "a", "--run-dir", "b", status=2)
    assert contents("b") == before


def test_resuming_a_finished_run_loses_nothing():
    train("--run-dir", "run")
    before = contents("run")
    assert "nothing is left to train" in train("--resume", "run")
    assert contents("run") == before


def test_resume_auto_leaves_a_users_config_in_the_folder_untouched():
    Path("mine").mkdir()
    Path("mine/config.toml").write_text("# my notes\n")
    before = contents("mine")
    assert "config.toml" in train("--resume", "auto", "--run-dir", "mine", status=2)
    assert contents("mine") == before


def test_resume_auto_starts_and_then_continues():
    assert "needs --run-dir" in train("--resume", "auto", status=2)
    train("--resume", "auto", "--run-dir", "run")
    assert "resumed from" in train("--resume", "auto", "--run-dir", "run", "train.epochs=3")
    train("train.epochs=3", "--run-dir", "whole")
    assert weights("run") == weights("whole")
    assert [event["step"] for event in events("run", "step")] == list(range(1, 13))


def test_a_rejected_run_leaves_nothing():
    train("parallel.workers=4", "parallel.plan=data-parallel", "parallel.microbatches=4", status=2)
    train("data.samples=4", "train.drop_last=true", status=2)
    assert [path.name for path in Path().iterdir()] == ["run.toml"]


def test_a_report_that_cannot_be_written_does_not_fail_the_run():
    Path("run/report.html/in-the-way").mkdir(parents=True)
    assert "the report was not written" in train("--run-dir", "run")
    assert events("run", "done")
