#!/usr/bin/env python3
"""Prints docs/python-api.md, from the docstrings. It reads the sources, so it needs no build."""

import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import griffe

SOURCES = Path(__file__).resolve().parents[1] / "python"
FIRST = ["parallelize", "explain", "Explanation", "release", "load_pretrained", "dequantize", "Trainer"]
WIDTH = 100
TITLES = {"parameters": "argument", "attributes": "attribute", "raises": "raises"}
HEADER = """\
# Python reference

Generated from the docstrings by `scripts/python_reference.py`. To learn by example, start with
[your own training loop](parallelize.md) or [Trainer](python.md)."""

Member = griffe.Object | griffe.Alias


def markdown(text: str) -> str:
    return re.sub(r"docs/([\w-]+\.md)", r"[\1](\1)", text.replace("``", "`"))


def signature(name: str, function: Member) -> str:
    """Leaves out annotations, since many name private aliases."""
    assert isinstance(function, griffe.Function)
    kinds, parts = griffe.ParameterKind, list[str]()
    for each in function.parameters:
        if each.kind is kinds.keyword_only and not any(part.startswith("*") for part in parts):
            parts.append("*")
        if each.kind in (kinds.var_positional, kinds.var_keyword):
            parts.append(("*" if each.kind is kinds.var_positional else "**") + each.name)
        elif each.name != "self":
            parts.append(each.name if each.default is None else f"{each.name}={each.default}")
        if each.kind is kinds.positional_only:
            parts = [*(part for part in parts if part != "/"), "/"]
    text = textwrap.fill(f"{name}({', '.join(parts)})", WIDTH, subsequent_indent="    ")
    return f"```text\n{text}\n```"


def paragraphs(docstring: griffe.Docstring) -> Iterator[str]:
    for section in docstring.parse("google", warnings=False, returns_multiple_items=False):
        kind = section.kind.value
        if kind == "text":
            yield markdown(section.value)
        elif kind == "returns":
            yield "Returns: " + markdown(section.value[0].description)
        else:
            rows = [f"| {TITLES[kind]} | meaning |", "| --- | --- |"]
            for each in section.value:
                name = each.annotation if kind == "raises" else each.name
                meaning = " ".join(markdown(each.description).split()).replace("|", r"\|")
                rows.append(f"| `{name}` | {meaning} |")
            yield "\n".join(rows)


def entry(name: str, member: Member, level: int) -> Iterator[str]:
    target = member.final_target if isinstance(member, griffe.Alias) else member
    if target.docstring is None:
        raise SystemExit(f"{name} has no docstring")
    yield f"{'#' * level} {name}"
    if target.is_function:
        yield signature(name, target)
    elif target.name == "Trainer":  # users construct no other class
        yield signature(name, target["__init__"])
    yield from paragraphs(target.docstring)
    if target.is_class:
        for key, each in target.members.items():
            if not key.startswith("_") and (each.is_function or each.docstring):
                yield from entry(f"{target.name}.{key}", each, level + 1)


def page() -> str:
    package = griffe.load("millrace", search_paths=[SOURCES], allow_inspection=False)
    public = [name for name in map(str, package.exports or ()) if not name.startswith("_")]
    names = dict.fromkeys([*FIRST, *public])
    return "\n\n".join(
        [HEADER, *(part for name in names for part in entry(f"millrace.{name}", package[name], 2))]
    )


if __name__ == "__main__":
    print(page())
