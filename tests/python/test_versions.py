"""Unsupported versions of Python, PyTorch and Transformers are refused early, and in one line."""

import importlib.metadata
import runpy
import shutil
import subprocess
import sys
import sysconfig
import types
from pathlib import Path

import pytest
import torch
import transformers
from pretrained import LANGUAGE, TOKENS, blank, save
from training import sgd

import millrace
from millrace._convert.weights.converters import OLDEST_TRANSFORMERS

ROOT = Path(__file__).resolve().parents[2]
SUPPORTED = types.SimpleNamespace(**runpy.run_path(str(ROOT / "python/supported_versions.py")))


def test_every_file_names_the_same_versions():
    pythons, torches = SUPPORTED.PYTHONS, SUPPORTED.TORCHES
    prose = [f"Python {pythons[0]} to {pythons[-1]}", f"PyTorch {' or '.join(torches)}"]
    expected = {
        "README.md": prose,
        "docs/install.md": [*prose, f"Transformers {OLDEST_TRANSFORMERS} "],
        "pyproject.toml": [
            f'">={pythons[0]},<3.{int(pythons[-1][2:]) + 1}"',
            f'"transformers>={OLDEST_TRANSFORMERS}"',
        ],
        ".github/workflows/release.yml": [" ".join(pythons) + "\n", '["' + '", "'.join(torches) + '"]'],
        "tests/portability/wheel.sh": [" ".join(pythons) + "}"],
        "requirements/build.txt": [f"torch=={torches[-1]}."],
        "requirements/older.txt": [f"torch=={torches[0]}."],
        "requirements/oldest_transformers.txt": [f"transformers=={OLDEST_TRANSFORMERS}.0\n"],
    }
    for file, texts in expected.items():
        assert [text for text in texts if text not in (ROOT / file).read_text()] == [], file


@pytest.mark.parametrize(("version", "without_gil"), [((3, 10), 0), ((3, 15), 0), ((3, 14), 1)])
def test_pip_refuses_a_python_before_it_downloads_pytorch(version, without_gil, monkeypatch):
    assert SUPPORTED.get_requires_for_dynamic_metadata({}) == [f"torch=={SUPPORTED.TORCHES[-1]}.*"]
    message = rf"^Millrace needs Python .* is 3\.{version[1]}.*$"
    with monkeypatch.context() as patch:
        patch.setattr(sys, "version_info", version)
        patch.setattr(sysconfig, "get_config_var", {"Py_GIL_DISABLED": without_gil}.get)
        with pytest.raises(SystemExit, match=message):
            SUPPORTED.get_requires_for_dynamic_metadata({})
        with pytest.raises(SystemExit, match=message):
            SUPPORTED.dynamic_metadata({}, {})


@pytest.mark.parametrize("version", ["2.11.0+cu128", "2.99.0", None])
def test_pip_refuses_a_pytorch_before_it_builds(version, monkeypatch):
    installed = importlib.metadata.version
    monkeypatch.setattr(importlib.metadata, "version", lambda _: version or installed("no-such-package"))
    with pytest.raises(
        SystemExit, match=rf"^Millrace needs PyTorch .*, but {(version or 'none')[:4]} is .*$"
    ):
        SUPPORTED.dynamic_metadata({}, {})


def test_quickstart_refuses_a_python_before_it_installs_anything():
    for folder in ("scripts", "python", ".venv/bin"):
        Path(folder).mkdir(parents=True)
    shutil.copy(ROOT / "quickstart", ".")
    Path("scripts/packages.sh").touch()
    Path(".venv/bin/python").symlink_to(sys.executable)
    script = (ROOT / "python/supported_versions.py").read_text()
    Path("python/supported_versions.py").write_text(script.replace("PYTHONS = ", 'PYTHONS = ["2.7"]  # '))
    done = subprocess.run(["./quickstart"], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (1, "", 1)
    assert done.stderr.startswith("Millrace needs Python 2.7")


def test_another_python_is_an_import_error():
    command = [sys.executable, "-c", "import sys; sys.version_info = (3, 99, 0); import millrace"]
    last = subprocess.run(command, capture_output=True, text=True, timeout=60).stderr.splitlines()[-1]
    assert last.startswith(f"ImportError: millrace {millrace.__version__} was built for Python 3.")
    assert "is 3.99" in last


@pytest.mark.usefixtures("isolated")
def test_an_old_transformers_is_refused_only_where_its_rules_are_needed(monkeypatch):
    save("gemma3_text")
    model, empty = LANGUAGE.from_pretrained("base"), blank(LANGUAGE)
    monkeypatch.delattr("transformers.core_model_loading.PrefixChange")
    message = f"needs Transformers {OLDEST_TRANSFORMERS} or later, but {transformers.__version__} is"
    with pytest.raises(millrace.Error, match=f"load_pretrained {message}"):
        millrace.load_pretrained("base", LANGUAGE)
    with pytest.raises(millrace.Error, match=message):
        millrace.Trainer(empty, sgd(empty), train={"init_weights": "base"}).step(TOKENS)
    expected = model(**TOKENS).loss
    with millrace.Trainer(model, sgd(model), parallel={"workers": 1}) as trainer:
        torch.testing.assert_close(trainer.step(TOKENS), expected.item(), rtol=1e-5, atol=1e-5)
