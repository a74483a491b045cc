"""The tests of what uses Transformers' internals, on the oldest release that the manual names."""

import os
import subprocess
import sys
from pathlib import Path

from millrace._convert.weights.converters import OLDEST_TRANSFORMERS

ROOT = Path(__file__).resolve().parents[2]
TESTS = [
    "test_changed_code.py",
    "test_load_pretrained.py",
    "test_load_pretrained_slow.py::test_convert_and_parallelize_load_the_whole_folder",
    "test_load_pretrained_slow.py::test_trainer_loads_the_whole_folder_and_exports_its_keys",
    "test_quantized_files.py",
]


def test_loading_training_and_exporting(tmp_path):
    folder = tmp_path / "packages"

    def python(*arguments):
        environment = os.environ | {"PYTHONPATH": str(folder), "MILLRACE_FULL": "0"}
        done = subprocess.run([sys.executable, *arguments], env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    requirements = ROOT / "requirements/oldest_transformers.txt"
    python("-m", "pip", "install", "--no-compile", "--no-deps", "--target", folder, "-r", requirements)
    assert (
        python("-c", "import transformers; print(transformers.__version__)") == f"{OLDEST_TRANSFORMERS}.0\n"
    )
    plugins = ["--disable-plugin-autoload", "-p", "timeout"]  # the newer huggingface_hub registers one
    files = [ROOT / "tests/python" / name for name in TESTS]
    python("-m", "pytest", *plugins, "--tb=short", f"--basetemp={tmp_path / 'tests'}", *files)
