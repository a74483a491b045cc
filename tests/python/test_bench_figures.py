"""Every figure of the README and the results pages comes from committed raw results."""

import re
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT / "bench"))

import figures  # noqa: E402
from runner.pages import SECTION, fill  # noqa: E402
from runner.processes import RunError  # noqa: E402

RESULTS_PAGES = [
    "README.md",
    *(f"docs/{name}.md" for name in ("performance", "benchmarks", "scaling", "choosing", "time-to-accuracy")),
]
RATIO_OR_TIME = re.compile(r"\d(?:x\b|%)|\d\.\d+ m?s\b")


def test_the_pages_show_the_raw_results():
    generated = figures.sections()
    for page in [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]:
        text, sections = page.read_text(), generated.get(page, {})
        assert {found[2] for found in SECTION.finditer(text)} == set(sections), page
        assert text == fill(text, sections), f"{page}: run bench/figures.py"


@pytest.mark.parametrize("page", RESULTS_PAGES)
def test_no_ratio_or_time_is_written_by_hand(page):
    prose = SECTION.sub("", (ROOT / page).read_text())
    assert [line for line in prose.splitlines() if RATIO_OR_TIME.search(line)] == []


def test_the_readme_is_short():
    assert len((ROOT / "README.md").read_text().split()) <= 900


def test_a_section_is_a_block_or_part_of_a_sentence():
    page = "It is <!-- generated: a -->{}<!-- end -->.\n<!-- generated: b -->\n{}<!-- end -->\n"
    assert fill(page.format("old", ""), {"a": r"\1", "b": "new\n"}) == page.format(r"\1", "\nnew\n\n")
    assert fill(page.format("old", "kept"), {"a": "new"}) == page.format("new", "kept")
    with pytest.raises(RunError, match="no generated section named `c`"):
        fill(page, {"c": ""})
