"""When checkpoints are written, which are kept, and how processes share them."""

import json
import shutil
import statistics
import subprocess
from pathlib import Path

import pytest
from checkpoint_files import load_tensors
from runs import (
    FULL,
    TWO_STAGES,
    events,
    finish,
    latest,
    saved_steps,
    start,
    start_hosts,
    train,
    train_command,
    wait_until,
    weights,
)
from safetensors.numpy import load_file, save_file

LAYOUTS = ["parallel.shard=zero-3", "parallel.shard=zero-1", "parallel.rule=decentralized"]
BACKGROUND = ["train.checkpoint_in_background=true", "--processes", "2"]
DIVERGING = ["train.epochs=8", "train.lr_schedule=step", "train.lr_milestones=[2]", "train.lr_decay=1e30"]

# Makes fsync of a checkpoint's tensors slow, or wait while the file `hold` exists. It can also fail, for the
# checkpoints' folder or for one file.
FSYNC = r"""
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
int fsync(int fd) {
  char link[64], path[4096] = {0};
  sprintf(link, "/proc/self/fd/%d", fd);
  if (readlink(link, path, sizeof path - 1) < 0) return -1;
  const char* name = basename(path);
  if (getenv("SLOW") && !strcmp(name, "tensors-00000.safetensors")) sleep(atoi(getenv("SLOW")));
  while (!strncmp(name, "tensors", 7) && !access("hold", F_OK)) usleep(10000);
  if (getenv("NO_SPACE") && !strcmp(name, getenv("NO_SPACE"))) { errno = ENOSPC; return -1; }
  if (getenv("FAIL") && !strcmp(name, "checkpoints")) { errno = atoi(getenv("FAIL")); return -1; }
  return 0;
}
"""


@pytest.fixture
def fsync_library():
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-xc", "-", "-o", "fsync.so"], input=FSYNC, text=True, check=True
    )
    return Path("fsync.so").absolute()


def test_a_diverged_run_stops_and_keeps_its_checkpoint():
    assert "diverged" in train(*DIVERGING, "--run-dir", "run", status=1)
    assert saved_steps("run") == [4, 8]


def test_a_run_that_continues_keeps_the_last_finite_checkpoint():
    train(*DIVERGING, "train.on_nonfinite=continue", "--run-dir", "run")
    assert saved_steps("run") == [8, 24, 28, 32]


def test_weights_that_overflow_in_the_last_step_are_not_saved():
    train("--run-dir", "run")
    output = train("--resume", "run", "train.epochs=2", "train.max_steps=5", "train.lr=1e300", status=1)
    assert "is not finite after step 5" in output
    assert saved_steps("run") == [4]


def test_checkpoints_by_steps_and_by_time_change_no_bit():
    common = [*TWO_STAGES, "data.samples=160", "train.keep_checkpoints=0"]
    train(*common, "--run-dir", "plain")
    train(*common, "train.checkpoint_every_steps=7", "--run-dir", "steps")
    train(
        *common,
        "train.checkpoint_every_s=1e-6",
        "parallel.link_delay_s=0.02",
        "--processes",
        "2",
        "--run-dir",
        "time",
    )
    assert saved_steps("steps") == [7, 14, 20]
    assert len(saved_steps("time")) > 1
    assert weights("steps") == weights("time") == weights("plain")


def test_decentralized_replicas_resume_within_an_epoch_to_the_same_bits():
    settings = [
        "parallel.workers=2",
        "parallel.plan=data-parallel",
        "parallel.rule=decentralized",
        "data.samples=64",
    ]
    train(*settings, "--run-dir", "whole")
    train(*settings, "train.max_steps=5", "--run-dir", "run")
    train(*settings, "--resume", "run")
    assert weights("run") == weights("whole")


@pytest.mark.skipif(not FULL, reason="runs with --full")
def test_a_slow_save_is_not_a_timeout(fsync_library):
    settings = [*TWO_STAGES, "train.epochs=2", "--processes", "2"]
    train(*settings, "--dry-run")  # measures, so that the short timeout meets only the save
    train(*settings, "parallel.timeout_s=6", "--run-dir", "run", LD_PRELOAD=fsync_library, SLOW=8)
    assert saved_steps("run") == [4, 8]


@pytest.mark.parametrize("count", [4, 8, 16] if FULL else [4])
def test_replicas_write_equal_shares(count):
    settings = [f"parallel.workers={count}", "parallel.plan=data-parallel", "model.width=128"]
    train(*settings, "train.batch=16", "--processes", str(count), "--run-dir", "run")
    files = sorted(latest("run").glob("*.safetensors"))
    sizes = [sum(tensor.nbytes for tensor in load_file(file).values()) for file in files]
    assert len(sizes) == count
    assert max(sizes) <= 1.2 * statistics.median(sizes)

    finish(start("export", "run", "--out", "model.safetensors"))
    exported, stored = load_file("model.safetensors"), load_tensors(latest("run"))
    assert sum(sizes) == 2 * sum(tensor.nbytes for tensor in exported.values())  # with momentum
    assert all((stored[name] == tensor).all() for name, tensor in exported.items())
    assert "would overwrite" in finish(start("export", "run", "--out", files[1]), 2)
    files[1].unlink()
    assert files[1].name in finish(start("eval", "run"), 2)


def test_tensor_parallel_processes_store_the_tensors_of_one_process():
    settings = ["parallel.workers=2", "parallel.split=tensor", "parallel.split_parts=2"]
    settings += ["parallel.microbatches=1"]
    train(*settings, "train.epochs=2", "--run-dir", "whole")
    train(*settings, "--processes", "2", "--run-dir", "run")
    train(*settings, "--processes", "2", "train.epochs=2", "--resume", "run")
    assert weights("run") == weights("whole")


def test_training_goes_on_during_a_save_and_the_log_waits_for_the_disk(fsync_library):
    settings = [*TWO_STAGES, "train.epochs=2"]
    Path("hold").touch()
    command = train_command(*settings, *BACKGROUND, "--run-dir", "run")
    process = start(*command, LD_PRELOAD=fsync_library)
    try:
        wait_until(lambda: len(events("run", "step")) == 8, process)
        assert saved_steps("run") == events("run", "checkpoint") == []
    finally:
        Path("hold").unlink()
        finish(process)
    assert [event["step"] for event in events("run", "checkpoint")] == [4, 8]
    train(*settings, "--resume", "run/checkpoints/step-00000004", "--run-dir", "resumed")
    assert weights("resumed") == weights("run")


def test_a_failed_background_save_ends_the_run(fsync_library):
    train(*TWO_STAGES, "--run-dir", "run")
    settings = [*TWO_STAGES, *BACKGROUND, "train.epochs=9", "--resume", "run"]
    output = train(*settings, LD_PRELOAD=fsync_library, NO_SPACE="tensors-00001.safetensors", status=1)
    assert "No space left" in output
    assert events("run", "step")[-1]["step"] <= 12
    assert saved_steps("run") == [4]


def test_a_folder_that_cannot_be_flushed_costs_no_older_checkpoint(fsync_library):
    train("train.keep_checkpoints=1", "--run-dir", "run")
    resume = ["train.keep_checkpoints=1", "train.epochs=2", "--resume", "run"]
    assert "No space left" in train(*resume, LD_PRELOAD=fsync_library, FAIL=28, status=1)
    assert latest("run").name == "step-00000004"
    train(*resume, LD_PRELOAD=fsync_library, FAIL=22)  # EINVAL: the file system cannot do it
    assert saved_steps("run") == [8]


def test_a_file_that_the_safetensors_library_rewrote_loads():
    train("--run-dir", "run")
    before = finish(start("eval", "run", "--json"))
    file = latest("run") / "tensors.safetensors"
    original = file.read_bytes()
    save_file(load_file(file), file)
    assert file.read_bytes() != original
    assert finish(start("eval", "run", "--json")) == before


@pytest.mark.parametrize("layout", LAYOUTS if FULL else LAYOUTS[:1])
def test_hosts_without_a_shared_folder_resume_to_the_same_bits(layout):
    settings = ["parallel.workers=2", "parallel.plan=data-parallel", layout, "train.dtype=float64"]
    settings += ["train.checkpoint_in_background=true", "train.checkpoint_every_steps=3"]
    train(*settings, "train.epochs=2", "--run-dir", "whole")
    for words in (["--run-dir", "run"], ["--resume", "run", "train.epochs=2"]):
        for process in start_hosts(["a", "b"], *settings, *words):
            finish(process)
    assert weights("a/run") == weights("whole")
    middle = Path("checkpoints/step-00000006/tensors.safetensors")
    assert ("a/run" / middle).read_bytes() == ("whole" / middle).read_bytes()
    assert not Path("b/run").exists()


def test_a_host_with_another_checkpoint_is_rejected_unless_the_command_repeats():
    settings = ["parallel.workers=2", "parallel.plan=data-parallel"]
    train(*settings, "--run-dir", "a/run")
    shutil.copytree("a/run", "b/run")
    train(*settings, "train.epochs=2", "--resume", "a/run")
    for process in start_hosts(["a", "b"], *settings, "train.epochs=3", "--resume", "run"):
        output = finish(process, 2)
        assert "process 1 on host" in output
        assert "step-00000004 (step 4)" in output
    for process in start_hosts(
        ["a", "b"], *settings, "train.epochs=3", "--resume", "auto", "--run-dir", "run"
    ):
        finish(process)
    train(*settings, "train.epochs=3", "--run-dir", "whole")
    assert weights("a/run") == weights("whole")


def test_drop_last_trains_only_full_batches():
    train("data.samples=39", "train.drop_last=true", "train.epochs=2", "--run-dir", "run")
    assert [event["samples"] for event in events("run", "step")] == [8] * 8
    assert json.loads((latest("run") / "manifest.json").read_text())["epoch"] == 2
