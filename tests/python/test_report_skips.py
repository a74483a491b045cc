"""scripts/report_skips.py, on the reports of pytest, ctest and GoogleTest."""

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[2] / "scripts/report_skips.py"
GOOGLETEST = """<?xml version="1.0" encoding="UTF-8"?>
<testsuites><testsuite name="Files">
  <testcase name="Small" status="run" result="completed" classname="Files" />
  <testcase name="Cora" status="run" result="skipped" classname="Files">
    <skipped message="tests/files_test.cc:182&#x0A;{reason}" />
  </testcase>
</testsuite></testsuites>
"""


def run(*command):
    return subprocess.run(command, capture_output=True, text=True, timeout=120)


def report(*options):
    return run(sys.executable, SCRIPT, "results", *options)


def listing():
    result = report()
    assert result.returncode == 0, result.stderr
    return [line.strip() for line in result.stdout.splitlines()]


@pytest.fixture(autouse=True)
def results(tmp_path):
    (tmp_path / "results").mkdir()
    return tmp_path / "results"


def test_skipped_python_tests_and_files(monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    Path("test_a.py").write_text("import pytest\ndef test_x(): pass\ndef test_y(): pytest.skip('no GPU')")
    Path("test_b.py").write_text("import pytest\npytest.skip('no disk', allow_module_level=True)")
    run(sys.executable, "-m", "pytest", "--junitxml=results/python.xml").check_returncode()
    assert listing() == ["Skipped tests: 2", "no GPU:", "test_a.test_y", "no disk:", "test_b"]


def test_a_script_is_listed_and_a_googletest_entry_is_listed_once(results):
    Path("CTestTestfile.cmake").write_text("""
        add_test(script sh -c "echo skipped: not root && exit 77")
        set_tests_properties(script PROPERTIES SKIP_RETURN_CODE 77)
        add_test(gnn.Files.Cora echo SKIPPED)
        set_tests_properties(gnn.Files.Cora PROPERTIES SKIP_REGULAR_EXPRESSION SKIPPED)
    """)
    run("ctest", "--output-junit", results / "ctest.xml").check_returncode()
    (results / "gnn.xml").write_text(GOOGLETEST.format(reason="no Cora"))
    assert listing() == ["Skipped tests: 2", "no Cora:", "Files.Cora", "not root:", "script"]


@pytest.mark.parametrize(
    ("reason", "folder", "status"),
    [("needs MILLRACE_GRAPHS", "", 0), ("needs MILLRACE_GRAPHS", "wrong", 1), ("no GPU", "", 1), ("", "", 1)],
)
def test_strict_allows_only_an_unset_data_variable(results, monkeypatch, reason, folder, status):
    monkeypatch.setenv("MILLRACE_GRAPHS", folder)
    (results / "gnn.xml").write_text(GOOGLETEST.format(reason=reason))
    result = report("--strict")
    assert "Files.Cora" in result.stdout
    assert result.returncode == status


def test_missing_and_truncated_reports_are_errors(results):
    missing = report()
    assert missing.returncode == 1 and "no test reports" in missing.stderr
    (results / "gnn.xml").write_text(GOOGLETEST[:100])
    truncated = report()
    assert truncated.returncode == 1 and "gnn.xml" in truncated.stderr
