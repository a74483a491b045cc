"""Runs the pages whose code downloads a model, needs a launcher or takes long."""

import re

import pytest
import safetensors.torch
from pages import PAGES, marks_of, run_page

pytestmark = pytest.mark.usefixtures("isolated")

HOSTS = "docs/hosts.md"


@pytest.mark.parametrize("page", [page for page in PAGES if "slow" in marks_of(page) and page != HOSTS])
def test_page(page):
    run_page(page, slow=True)


def test_the_script_for_two_hosts():
    save = 'trainer.save_model("adapter")'
    changes = [("node1\nnode2", "localhost slots=2"), ("node1:", "...:"), ("node2:", "...:")]
    changes += [
        ("as fast as one host", "as fast as one of these processes"),
        ("max_steps=10", "max_steps=2"),
        (save, f"{save}\nassert millrace.explain(model).stages == 3"),
    ]
    run_page(HOSTS, slow=True, replacements=changes)
    adapter = safetensors.torch.load_file("adapter/adapter_model.safetensors")
    assert all(each.any() for each in adapter.values())


def test_the_whole_tutorial():
    assert float(re.findall(r"test accuracy (\S+)%", run_page("docs/tutorial.md"))[-1]) > 90
