"""Reads from a Python function's bytecode which names it mentions."""

import dis
import functools
import types
from collections.abc import Iterator
from typing import NamedTuple

_GLOBAL_READS = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")  # the last two in a class's body
_VARIABLES = (*_GLOBAL_READS, "STORE_GLOBAL", "DELETE_GLOBAL", "STORE_NAME", "DELETE_NAME")
# Each version of Python has other instructions, so any other one that takes a name may read an attribute.
_ATTRIBUTES = {dis.opname[opcode] for opcode in dis.hasname} - {*_VARIABLES, "IMPORT_NAME"}


class Names(NamedTuple):
    """The names in a function and in those nested in it, in the order of their first use."""

    variables: list[str]  # global ones that it reads
    stored: list[str]  # global ones that it assigns
    attributes: list[str]  # with the texts, which may name one
    texts: list[str]
    imports: list[str]  # modules and their packages; a relative name starts with its dots


@functools.lru_cache(maxsize=4096)
def names_in(code: types.CodeType) -> Names:
    steps = list(_instructions(code))

    def arguments(*kinds: str) -> list[str]:
        return list(dict.fromkeys(s.argval for s in steps if s.opname in kinds and isinstance(s.argval, str)))

    imports = []
    for index, step in enumerate(steps):
        if step.opname == "IMPORT_NAME":
            level = next(
                s.argval for s in reversed(steps[:index]) if type(s.argval) is int and "LOAD" in s.opname
            )
            imports += ["." * level + name for name in (step.argval, step.argval.partition(".")[0])]
    texts = [text for text in arguments("LOAD_CONST") if text.replace(".", "_").isidentifier()]
    variables = [name for name in arguments(*_GLOBAL_READS) if name.isidentifier()]  # pytest adds others
    return Names(
        variables,
        arguments("STORE_GLOBAL"),
        [*arguments(*_ATTRIBUTES), *texts],
        texts,
        imports,
    )


def nested_code(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yields this code, and that of all functions that it defines."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from nested_code(constant)


def _instructions(code: types.CodeType) -> Iterator[dis.Instruction]:
    for each in nested_code(code):
        yield from dis.get_instructions(each)
