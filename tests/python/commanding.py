"""Runs the program on a few small input files."""

import os
import shutil
import subprocess
from pathlib import Path

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
PLAN = "plan p.json --cluster c.toml --workers 2"
AWKWARD_NAMES = ["my file", "it's $HOME;*", "-x", "one", "X.JSON"]


def millrace(line, *words, status=0):
    """Runs `line` as a shell reads it, followed by `words` as they are."""
    command = ["sh", "-c", f'"$0" {line} "$@"', os.environ["MILLRACE"], *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == status, done.stderr
    return done


def write_inputs():
    shutil.copy(EXAMPLES / "profile.json", "p.json")
    Path("c.toml").write_text("[[level]]\nsize=2\nbandwidth_bytes_per_s=1e9\n[price]\nmachine_per_hour=1\n")
    Path("run.toml").write_text('[model]\nname="mlp"\n[data]\nname="csv"\npath="t.csv"\n')
    Path("t.csv").write_text("1,2,a\n")
    Path("run").mkdir()
    shutil.copy("p.json", "run/profile.json")
    millrace(PLAN, "-o", "plan.json")


def assert_input_survives(command, name):
    before = Path(name).read_bytes()
    Path("soft").symlink_to(name)
    Path("hard").hardlink_to(name)
    Path("here").symlink_to(".")
    for output in (name, "soft", "hard", f"here/run/../{name}"):
        assert "would overwrite" in millrace(command, output, status=2).stderr
    assert Path(name).read_bytes() == before


def plan_on_levels(*sizes):
    shutil.copy(EXAMPLES / "profile.json", "p.json")
    Path("big.toml").write_text("".join(f"[[level]]\nsize={n}\nbandwidth_bytes_per_s=1e9\n" for n in sizes))
    return "plan p.json --cluster=big.toml"
