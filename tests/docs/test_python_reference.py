import subprocess
import sys

from pages import ROOT


def test_the_python_reference_is_current():
    script = ROOT / "scripts/python_reference.py"
    page = subprocess.run([sys.executable, script], stdout=subprocess.PIPE, text=True, check=True).stdout
    assert page == (ROOT / "docs/python-api.md").read_text(), (
        "Run: .venv/bin/python scripts/python_reference.py > docs/python-api.md"
    )
