"""The command of a benchmark that measures named settings, each of which is a row of docs/performance.md."""

import argparse
import json
import signal
import sys
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, TypeVar

from .processes import RunError
from .program import ROOT
from .sections import update

PAGE = ROOT / "docs/performance.md"

_S = TypeVar("_S")


@dataclass(frozen=True)
class Benchmark(Generic[_S]):
    """``name`` is that of its results, and of its section in the page."""

    name: str
    header: str
    settings: Mapping[str, _S]
    measure: Callable[[_S, int, Path], dict[str, Any]]
    row: Callable[[_S, dict[str, Any]], str]
    tiny: Callable[[_S], _S] | None = None

    def section(self, results: dict[str, Any]) -> str:
        return self.table(results)

    def table(self, results: dict[str, Any]) -> str:
        rows = [
            self.row(setting, results[name]) for name, setting in self.settings.items() if name in results
        ]
        return "\n".join([self.header, "| --- " * (self.header.count("|") - 1) + "|", *rows]) + "\n"

    def main(self, description: str) -> None:
        parser = argparse.ArgumentParser(description=description)
        parser.add_argument("settings", nargs="*", metavar="SETTING", help=f"of: {', '.join(self.settings)}")
        parser.add_argument("--rounds", type=int, default=5)
        parser.set_defaults(tiny=False)
        if self.tiny:
            parser.add_argument("--tiny", action="store_true", help="use a tiny model, to try the benchmark")
        parser.add_argument(
            "--json", type=Path, help="keep the results in this file, and leave the page as it is"
        )
        args = parser.parse_args()
        if unknown := set(args.settings) - set(self.settings):
            parser.error(f"unknown setting: {', '.join(sorted(unknown))}")
        if args.tiny and not args.json:
            parser.error("--tiny needs --json")
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the namespaces are removed
        path = args.json or ROOT / f"bench/{self.name}.json"
        results = json.loads(path.read_text()) if path.exists() else {}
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
                path.write_text(json.dumps(results, indent=1) + "\n")
                print(self.row(setting, results[name]), flush=True)
        if not args.json:
            update(PAGE, {self.name: self.section(results)})
        if failed:
            sys.exit(f"failed: {', '.join(failed)}")
