"""Runs the quick code of every page. test_pages_slow.py runs what downloads a model or needs a launcher."""

import re
from pathlib import Path

import pytest
from markdown_it import MarkdownIt
from pages import PAGES, ROOT, blocks_of, marks_of, missing_lines, run_page
from preloading import TORCH, TRANSFORMERS, preload

preload(TORCH, TRANSFORMERS)
pytestmark = pytest.mark.usefixtures("isolated")

TUTORIAL = "docs/tutorial.md"


@pytest.mark.parametrize("page", [page for page in PAGES if "run" in marks_of(page) and page != TUTORIAL])
def test_page(page):
    run_page(page)


def test_the_tutorial_on_a_tenth_of_its_data():
    shorter = [("22_000", "3568"), ("20_480", "2048"), ("batch_size=512", "batch_size=128")]
    printed = run_page(TUTORIAL, replacements=shorter)
    assert "2 stages x 1 replica" in printed and "100% of their forward FLOPs" in printed
    assert float(re.findall(r"test accuracy (\S+)%", printed)[-1]) > 75  # chance: 25
    assert Path("model.pt").exists() and Path("runs/Sequential/report.html").exists()


@pytest.mark.parametrize("page", PAGES)
def test_marks_take_effect(page):
    blocks = list(blocks_of(page))
    for index, block in enumerate(blocks):
        place = f"{page}:{block.line}"
        assert block.mark in ("", "run", "slow", "title", "output"), place
        if block.language == "python" and page.startswith("docs/"):
            assert block.mark, f"{place}: no test runs this block"
        if block.mark in ("run", "slow"):
            assert block.language in ("python", "sh"), place
        elif block.mark == "title":
            users = [each for each in blocks[index:] if each.mark in ("run", "slow")]
            assert any(block.title in each.code for each in users), f"{place}: no command uses this file"
        elif block.mark == "output":
            assert any(each.mark in ("run", "slow") for each in blocks[:index]), place


def test_every_guide_page_opens_with_tested_code():
    guide = (ROOT / "docs/index.md").read_text().partition("## Guide")[2].partition("\n## ")[0]
    pages = re.findall(r"\((\S+\.md)\)", guide)
    assert pages
    assert [page for page in pages if not next(blocks_of(f"docs/{page}")).mark] == []


def test_the_prose_stays_within_its_limit():
    """Tables and generated pages count. Code, numbers and link targets do not."""
    parser = MarkdownIt().enable("table")
    paragraphs = [each.children or [] for page in PAGES for each in parser.parse((ROOT / page).read_text())]
    text = " ".join(each.content for paragraph in paragraphs for each in paragraph if each.type == "text")
    words = len(re.findall(r"\S*[A-Za-z]\S*", text))
    assert words <= 65_000


def test_output_is_compared_without_its_quantities():
    printed = "plan   2 stages, 1.5 GB of 3 GB\nloss 2.31e-05 after 80 ms\n"
    assert missing_lines("plan 1 stage, 20 MB of 1,024 MB\nloss ... 1.2 s", printed) == []
    assert missing_lines("plan 2 replicas ...\nloss 2.3", printed) == ["plan 2 replicas ...", "loss 2.3"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("```python run\nassert False, 'in Python'\n```", "in Python"),
        ("\n```sh run\nfalse\ntrue\n```", "page.md:3: failed: false"),
        ("```sh run\necho this\n```\n```text output\nthat\n```", "page.md:4 shows other output"),
    ],
)
def test_a_wrong_page_fails(text, message, tmp_path):
    (tmp_path / "page.md").write_text(text)
    with pytest.raises(AssertionError, match=message):
        run_page(str(tmp_path / "page.md"))
