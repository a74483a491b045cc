"""The links of the Markdown files outside docs/ resolve. `mkdocs build` checks those of the manual."""

import re
from collections import Counter
from functools import cache
from pathlib import Path
from urllib.parse import unquote, urlsplit

from markdown_it import MarkdownIt

ROOT = Path(__file__).resolve().parents[2]
PATTERNS = ["*.md", *(f"{folder}/**/*.md" for folder in ("bench", "examples", "millrace", "tests"))]
PAGES = sorted(page for pattern in PATTERNS for page in ROOT.glob(pattern))


@cache
def tokens(page):
    return MarkdownIt().enable("table").parse(page.read_text())


def anchors(page):
    """The anchors that GitHub gives the page's headings."""
    counts = Counter()
    for opening, heading in zip(tokens(page), tokens(page)[1:], strict=False):
        if opening.type == "heading_open":
            title = "".join(part.content for part in heading.children)
            name = re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")
            yield f"{name}-{counts[name]}" if counts[name] else name
            counts[name] += 1


def relative_links(page):
    """Each as written, with its file and its anchor."""
    for block in tokens(page):
        for token in block.children or ():
            link = token.attrs.get("href") or token.attrs.get("src")
            if link and not (url := urlsplit(link)).scheme:
                yield link, (page.parent / unquote(url.path)).resolve() if url.path else page, url.fragment


def broken_links(page):
    return [
        link
        for link, file, anchor in relative_links(page)
        if not file.exists() or (anchor and file.suffix == ".md" and anchor not in anchors(file))
    ]


def test_links_resolve():
    assert ROOT / "README.md" in PAGES
    broken = [f"{page.relative_to(ROOT)}: {link}" for page in PAGES for link in broken_links(page)]
    assert not broken, "\n".join(broken)


def test_a_missing_file_or_anchor_is_found(tmp_path):
    page = tmp_path / "a.md"
    page.write_text(
        "# A `b.c`: d\n## Twice\n## Twice\n"
        "[1](#a-bc-d) [2](a.md#twice-1) [3](https://example.org/x) `[4](code.md)`\n"
        "[5](#twice-2) [6](b.md) ![7](c.png)\n"
    )
    assert broken_links(page) == ["#twice-2", "b.md", "c.png"]
