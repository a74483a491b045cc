"""The command of a benchmark that measures named settings, each of which is a row of docs/performance.md."""

import sys
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, TypeVar

from .command import Parser
from .pages import update
from .processes import RunError
from .program import ROOT
from .results import load_results, published_file, save_results
from .tables import Row, markdown

PAGE = ROOT / "docs/performance.md"

_S = TypeVar("_S")


@dataclass(frozen=True)
class Benchmark(Generic[_S]):
    """``name`` is that of its results, and of its section in the page."""

    name: str
    settings: Mapping[str, _S]
    measure: Callable[[_S, int, Path], dict[str, Any]]
    row: Callable[[_S, dict[str, Any]], Row]
    tiny: Callable[[_S], _S] | None = None

    def section(self, results: dict[str, Any]) -> str:
        return self.table(results)

    def table(self, results: dict[str, Any]) -> str:
        measured = (name for name in self.settings if name in results)
        return markdown([self.row(self.settings[name], results[name]) for name in measured])

    def main(self, description: str | None) -> None:
        parser = Parser(description)
        parser.add_argument("settings", nargs="*", metavar="SETTING", help=f"of: {', '.join(self.settings)}")
        parser.add_count("--rounds", 5)
        parser.set_defaults(tiny=False)
        if self.tiny:
            parser.add_argument("--tiny", action="store_true", help="use a tiny model, to try the benchmark")
        parser.add_json("keep the results in this file, and leave the page as it is")
        args = parser.parse_args()
        if unknown := set(args.settings) - set(self.settings):
            parser.error(f"unknown setting: {', '.join(sorted(unknown))}")
        if args.tiny and not args.json:
            parser.error("--tiny needs --json")
        path = args.json or published_file(self.name)
        results = load_results(path)
        failed = []
        with tempfile.TemporaryDirectory() as folder:
            for name in args.settings:
                setting = self.tiny(self.settings[name]) if self.tiny and args.tiny else self.settings[name]
                try:
                    results[name] = self.measure(setting, args.rounds, Path(folder))
                except RunError as error:
                    print(f"{name}: {error}", file=sys.stderr, flush=True)
                    failed.append(name)
                    continue
                save_results(path, results)
                print(markdown([self.row(setting, results[name])]), flush=True)
        if not args.json:
            update(PAGE, {self.name: self.section(results)})
        if failed:
            sys.exit(f"failed: {', '.join(failed)}")
