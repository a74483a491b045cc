import pytest
from runs import TINY


@pytest.fixture(autouse=True)
def work_folder(tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path_factory.getbasetemp() / "cache"))
    (tmp_path / "run.toml").write_text(TINY)
