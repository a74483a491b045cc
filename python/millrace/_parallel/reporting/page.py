"""The HTML report of an ``Explanation``, and its form for a notebook."""

import html
from dataclasses import dataclass
from pathlib import Path

from ... import _native
from .timeline import TimedCall, join_calls

_FRAME_PIXELS = 720


@dataclass(frozen=True)
class PageSource:
    """The calls of a parallelized module, or else the folder of a trainer's run."""

    title: str = ""
    calls: tuple[TimedCall, ...] = ()
    run_dir: Path | None = None
    conclusion: str = ""

    def page(self, table: str) -> str:
        if self.run_dir is not None and not self.calls:
            return _native.run_report_html(str(self.run_dir))
        trace, passes_s, notes = join_calls(self.calls)
        return _native.call_report_html(self.title, trace, passes_s, notes, table, self.conclusion)

    def notebook_cell(self, table: str) -> str:
        """The frame keeps the page's style and script apart. Viewers that drop it still show the table."""
        return (
            f'<pre>{html.escape(table)}</pre><iframe title="Millrace report" sandbox="allow-scripts" '
            f'style="width: 100%; height: {_FRAME_PIXELS}px; border: 0" '
            f'srcdoc="{html.escape(self.page(table))}"></iframe>'
        )
