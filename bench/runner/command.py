"""The options that benchmarks share, and how a benchmark ends."""

import argparse
import shutil
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .processes import RunError
from .program import default_program


def at_least(least: int) -> Callable[[str], int]:
    def count(text: str) -> int:
        if int(text) < least:
            raise argparse.ArgumentTypeError(f"expected at least {least}, found {text}")
        return int(text)

    return count


class Parser(argparse.ArgumentParser):
    def __init__(self, description: str | None = None, **options: Any) -> None:
        options.setdefault("formatter_class", argparse.RawDescriptionHelpFormatter)
        super().__init__(description=description, **options)

    def add_count(self, flag: str, default: int, meaning: str = "", least: int = 1) -> None:
        text = "; ".join(filter(None, [meaning, "default: %(default)s"]))
        self.add_argument(flag, type=at_least(least), default=default, metavar="N", help=text)

    def add_json(self, meaning: str = "where to write the raw results", default: Path | None = None) -> None:
        self.add_argument("--json", type=Path, default=default, metavar="FILE", help=meaning)

    def add_rate(self) -> None:
        self.add_argument("--rate", default="1gbit", help="as tc(8) writes it; default: %(default)s")

    def add_program(self) -> None:
        text = "default: $MILLRACE, the millrace beside this Python, or that of build/release"
        self.add_argument("--program", default=default_program(), help=text)

    def find_program(self, name: str) -> str:
        """Returns its absolute path."""
        if (program := shutil.which(name)) is None:
            self.error(f"there is no program {name}; name it with --program or $MILLRACE")
        return str(Path(program).absolute())


def run_main(main: Callable[[], int | None]) -> None:
    """Exits with the status of ``main``, or with the reason of a failed run.

    SIGTERM unwinds the stack, so that processes, namespaces and control groups are removed.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        sys.exit(main())
    except RunError as error:
        sys.exit(str(error))
