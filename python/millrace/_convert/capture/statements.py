"""Reads the source of a running statement, to tell what the model does with an error or a text."""

import ast
import functools
import linecache
import re
from collections.abc import Iterable
from types import FrameType

_MESSAGE = re.compile(r"assert|check|debug|err|info|log(?!it)|message|msg|print|validate|warn", re.IGNORECASE)
# What a failed check of values raises, and the base classes of that.
_CHECK_ERRORS = re.compile(r"(Assertion|LinAlg|Runtime|Value)Error|\b(Base)?Exception\b")


@functools.lru_cache(maxsize=8)
def _parsed(source: str) -> list[ast.stmt]:
    try:
        return [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.stmt)]
    except SyntaxError:
        return []


def _covers(statements: Iterable[ast.stmt], frame: FrameType) -> bool:
    return any(each.lineno <= frame.f_lineno <= (each.end_lineno or 0) for each in statements)


def _running(frame: FrameType) -> list[ast.stmt]:
    """Returns the statements of the frame's function around its current line, the innermost last."""
    source = "".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals))
    around = (each for each in _parsed(source) if _covers([each], frame))
    return [each for each in around if each.lineno >= frame.f_code.co_firstlineno]


def builds_message(frame: FrameType) -> bool:
    """Whether the text that the frame is formatting is for an error or a log. False without source."""
    for statement in _running(frame)[-1:]:
        if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call):
            return bool(_MESSAGE.search(ast.unparse(statement.value.func)))
        if isinstance(statement, ast.Assign):
            return bool(re.search("message|msg", ast.unparse(statement.targets[0])))
        return isinstance(statement, ast.Raise)
    return False


def handles_failed_check(frame: FrameType) -> bool:
    """Returns whether the frame would go on if its current line raised because of a tensor's values."""
    for statement in _running(frame):
        if isinstance(statement, ast.Try) and _covers(statement.body, frame):
            for handler in statement.handlers:
                catches = handler.type is None or _CHECK_ERRORS.search(ast.unparse(handler.type))
                if catches and not isinstance(handler.body[0], ast.Raise):
                    return True
        if isinstance(statement, ast.With) and "suppress(" in "".join(map(ast.unparse, statement.items)):
            return True
    return False
