"""Replaces the generated sections of a page, each between `<!-- generated: NAME -->` and `<!-- end -->`."""

import re
from collections.abc import Mapping
from pathlib import Path

from .processes import RunError

SECTION = re.compile(r"(<!-- generated: (\w+) -->)(.*?)(<!-- end -->)", re.DOTALL)
Sections = Mapping[str, str]  # the text of each, by name


def fill(page: str, sections: Sections) -> str:
    """A section whose first marker ends a line becomes a block. Any other stays within its sentence."""
    names = [found[2] for found in SECTION.finditer(page)]
    if missing := [name for name in sections if name not in names]:
        raise RunError(f"the page has no generated section named `{missing[0]}`")

    def replaced(found: re.Match[str]) -> str:
        begin, name, old, end = found.groups()
        if name not in sections:
            return found[0]
        margin = "\n\n" if old.startswith("\n") else ""
        return f"{begin}{margin}{sections[name].strip()}{margin}{end}"

    return SECTION.sub(replaced, page)


def update(page: Path, sections: Sections) -> None:
    page.write_text(fill(page.read_text(), sections))
