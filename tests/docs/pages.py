"""Runs the code of a Markdown page as a reader would. CONTRIBUTING.md lists the marks of its blocks."""

import contextlib
import gc
import io
import os
import re
import shlex
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from markdown_it import MarkdownIt

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted(str(page.relative_to(ROOT)) for page in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")))
TIMEOUT_S = 900
NUMBER = re.compile(r"[-+]?\d+(?:[.,]\d+)*(?:e[-+]\d+)?(?: (?:[kMGT]i?B|B|bytes|[mu]?s)\b)?")
PLURAL = re.compile(r"(?<=0 )(\w+?)e?s?\b")


@dataclass(frozen=True)
class Block:
    language: str
    mark: str  # "run", "slow", "output", "title" or ""
    title: str
    code: str
    line: int  # of the opening fence


def blocks_of(page):
    for token in MarkdownIt().parse((ROOT / page).read_text()):
        if token.type == "fence":
            language, option, *_ = *shlex.split(token.info), "", ""
            mark, _, title = option.partition("=")
            yield Block(language, mark, title, token.content, token.map[0] + 1)


def marks_of(page):
    return {block.mark for block in blocks_of(page)}


def run_python(code, page, namespace):
    printed = io.StringIO()
    try:
        with contextlib.redirect_stdout(printed):
            exec(compile(code, str(ROOT / page), "exec"), namespace)
    finally:
        print(printed.getvalue(), end="")
    return printed.getvalue()


def run_shell(code, page):
    folders = [Path(os.environ["MILLRACE"]).parent, Path(sys.executable).parent, os.environ["PATH"]]
    trap = """set -eEuo pipefail; trap 'echo "$0:$LINENO: failed: $BASH_COMMAND"' ERR"""
    result = subprocess.run(
        ["bash", "-c", trap + code, page],
        env=os.environ | {"PATH": os.pathsep.join(map(str, folders))},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_S,
    )
    print(result.stdout, end="")
    assert result.returncode == 0, result.stdout
    return result.stdout


def missing_lines(shown, printed):
    """The shown lines that were not printed. Quantities and spacing may differ, and `...` is any text."""

    def shape(line):
        return PLURAL.sub(r"\1", NUMBER.sub("0", " ".join(line.split())))

    def is_printed(line):
        pattern = ".*".join(re.escape(part.strip()) for part in shape(line).split("..."))
        return any(re.fullmatch(pattern, shape(each)) for each in printed.splitlines())

    return [line for line in shown.splitlines() if line.strip() and not is_printed(line)]


def run_page(page, slow=False, replacements=()):
    """Runs the page in the working folder, and returns all that it printed.

    Python blocks share one namespace in this process. `replacements` are pairs of old and new text.
    """
    shutil.copytree(ROOT / "examples", "examples")
    namespace, printed, last, unused = {"__name__": "__main__"}, "", None, dict(replacements)
    try:
        for block in blocks_of(page):
            code = block.code
            for old, new in replacements:
                if old in code:
                    code = code.replace(old, new)
                    unused.pop(old, None)
            if block.mark == "title":
                Path(block.title).write_text(code)
            elif block.mark == "run" or (block.mark == "slow" and slow):
                code = "\n" * block.line + code  # errors then have the page's line numbers
                is_python = block.language == "python"
                last = run_python(code, page, namespace) if is_python else run_shell(code, page)
                printed += last
            elif block.mark == "slow":
                last = None
            elif block.mark == "output" and last is not None:
                assert not missing_lines(code, last), f"{page}:{block.line} shows other output than\n{last}"
    finally:
        namespace.clear()  # ends the page's workers
        gc.collect()
    assert not unused, f"{page} lacks {list(unused)}"
    return printed
