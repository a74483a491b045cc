"""Formats figures, and Markdown tables and lists."""

import statistics
from collections.abc import Collection, Iterable, Mapping, Sequence

MISSING = "-"

Row = dict[str, str]  # by column


def span(values: Collection[float], style: str = ".2f", unit: str = "") -> str:
    return f"{min(values):{style}}{unit} to {max(values):{style}}{unit}"


def spread(values: Iterable[float], style: str = ".2f", unit: str = "") -> str:
    """Returns the median, with the range if there are several values."""
    if not (found := list(values)):
        return MISSING
    median = f"{statistics.median(found):{style}}{unit}"
    return f"{median} ({span(found, style)})" if len(found) > 1 else median


def times(ratios: Iterable[float]) -> str:
    """Returns the median and range, such as "1.31x (1.28 to 1.40)"."""
    return spread(ratios, unit="x")


def markdown(rows: Sequence[Row], pad: bool = False) -> str:
    """Returns a table with the first row's columns. ``pad`` aligns them, for a terminal."""
    if not rows:
        return ""
    lines = [list(rows[0]), ["---"] * len(rows[0]), *(list(row.values()) for row in rows)]
    widths = [max(map(len, column)) if pad else 0 for column in zip(*lines, strict=True)]
    return "\n".join(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)


def table(title: str, rows: Mapping[str, Row], label: str = "workload", pad: bool = True) -> str:
    """Returns a table under a title. The rows' names are its first column, whose heading is ``label``."""
    body = markdown([{label: name} | row for name, row in rows.items()], pad)
    return body and f"{title}\n\n{body}"


def listing(title: str, items: Iterable[str]) -> str:
    lines = [f"- {item}" for item in items]
    return "\n".join([title, "", *lines]) if lines else ""
