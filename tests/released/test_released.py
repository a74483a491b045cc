"""Programs and stored data of earlier releases keep working. MILLRACE is the program in a build folder."""

import json
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

MILLRACE = Path(os.environ["MILLRACE"])
RELEASES = {
    path.parent: json.loads(path.read_text()) for path in Path(__file__).parent.glob("*/expected.json")
}
TOLERANCE = 1e-4  # relative: another libtorch or kernel may round differently


def cases(section):
    return [
        pytest.param(release, key, value, id=f"{release.name}-{key}")
        for release, expected in RELEASES.items()
        for key, value in expected[section].items()
    ]


@pytest.fixture(scope="session")
def cache(tmp_path_factory):
    return tmp_path_factory.mktemp("cache")


@pytest.fixture
def run(release, tmp_path, cache):
    """Runs a command line in a copy of the release's folder and returns its standard output."""
    shutil.copytree(release, tmp_path, dirs_exist_ok=True)

    def run_words(words, program=MILLRACE):
        done = subprocess.run(
            [program, *shlex.split(words)],
            cwd=tmp_path,
            env={**os.environ, "MILLRACE_CACHE": str(cache)},
            capture_output=True,
            text=True,
            timeout=300,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run_words


def documents(text):
    try:
        return [json.loads(text)]
    except json.JSONDecodeError:
        return [json.loads(line) for line in text.splitlines()]


def key_paths(value, prefix=""):
    if isinstance(value, list):
        return set().union(*(key_paths(item, prefix) for item in value))
    if not isinstance(value, dict) or value.get("event") == "note":  # notes depend on timing
        return set()
    return set().union(*({prefix + key} | key_paths(item, f"{prefix}{key}.") for key, item in value.items()))


@pytest.mark.parametrize(("release", "command", "flags"), cases("flags"))
def test_flags_remain(run, command, flags):
    assert set(flags) <= set(re.findall(r"--[a-z][a-z-]+", run(f"{command} --help")))


@pytest.mark.parametrize("release", RELEASES)
def test_registered_names_remain(run, release):
    names = {item["name"] for kind in json.loads(run("list --json")).values() for item in kind}
    assert set(RELEASES[release]["names"]) <= names


@pytest.mark.parametrize(("release", "words", "keys"), cases("keys"))
def test_json_keys_remain(run, words, keys):
    assert set(keys) <= key_paths(documents(run(f"{words} --json")))


@pytest.mark.parametrize(("release", "name", "losses"), cases("losses"))
def test_stored_runs_evaluate_and_resume(run, name, losses):
    stored = json.loads(run(f"eval {name} --json"))["loss"]
    events = documents(run(f"train {name}/config.toml --resume {name} --set train.epochs=2 --json"))
    resumed = [event["loss"] for event in events if event["event"] == "eval"][-1]
    assert [stored, resumed] == pytest.approx(losses, rel=TOLERANCE)


@pytest.mark.parametrize(
    ("release", "name"),
    [(release, source.stem) for release in RELEASES for source in release.glob("own_*.cc")],
)
def test_user_programs_verify_and_train_in_two_processes(run, release, name, tmp_path):
    program = MILLRACE.parent.parent / "tests" / f"{release.name}_{name}"
    assert json.loads(run(f"verify {name}.toml --json", program))["equal"]
    run(f"train {name}.toml --run-dir two --processes 2", program)
    ranks = json.loads((tmp_path / "two/trace.json").read_text())["ranks"]
    assert {rank["process"] for rank in ranks} == {0, 1}


@pytest.mark.parametrize("release", [release for release in RELEASES if (release / "trainer.cc").exists()])
def test_the_trainer_program_learns(run, release):
    output = run("trainer.toml", MILLRACE.parent.parent / "tests" / f"{release.name}_trainer")
    assert float(re.search(r"test loss (\S+), largest output weight", output)[1]) < 1  # 2.3 if untrained
