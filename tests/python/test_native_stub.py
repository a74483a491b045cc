"""millrace/_native.pyi must describe the extension module: its names, and the parameters of each function."""

import ast
import re
from pathlib import Path

import pytest
import torch  # noqa: F401  (it loads libtorch)

from millrace import _native

STUB = ast.parse((Path(__file__).parents[2] / "python/millrace/_native.pyi").read_text())
SIMPLE_TYPES = {"None", "bool", "float", "int", "str"}


def definitions(scope):
    """By name. The stub's private classes describe Python objects that the module calls."""
    found = {node.name: node for node in scope.body if isinstance(node, ast.FunctionDef | ast.ClassDef)}
    return {name: node for name, node in found.items() if name[0] != "_" or name == "__init__"}


def constants_in(scope):
    return {each.target.id for each in scope.body if isinstance(each, ast.AnnAssign)}


def public_names(owner):
    return {name for name in vars(owner) if name[0] != "_"}


CLASSES = {name: node for name, node in definitions(STUB).items() if isinstance(node, ast.ClassDef)}
FUNCTIONS = [(_native, node) for node in definitions(STUB).values() if isinstance(node, ast.FunctionDef)]
FUNCTIONS += [
    (getattr(_native, name, None), node) for name in CLASSES for node in definitions(CLASSES[name]).values()
]


def test_it_has_the_names_of_the_module_and_its_classes():
    assert definitions(STUB).keys() | constants_in(STUB) == public_names(_native)
    for name, node in CLASSES.items():
        real = getattr(_native, name)
        expected = getattr(real, "__members__", None) or public_names(real)
        assert (definitions(node).keys() - {"__init__"}) | constants_in(node) == set(expected), name


def simple_type(annotation):
    """Returns "" for a container or a class, which pybind11 and the stub spell differently."""
    text = ast.unparse(annotation) if annotation else ""
    text = re.sub(r"^typing\.Supports(\w+) \| typing\.SupportsIndex$", lambda found: found[1].lower(), text)
    text = "str" if text == "bytes" else text  # C++ takes both as a string
    return text if text in SIMPLE_TYPES else ""


def outline(function):
    parameters = function.args.posonlyargs + function.args.args
    types = [simple_type(each.annotation) for each in parameters]
    return types, len(function.args.defaults), simple_type(function.returns)


@pytest.mark.parametrize(("owner", "stub"), FUNCTIONS, ids=lambda each: getattr(each, "name", ""))
def test_a_function_has_the_signature_that_pybind11_reports(owner, stub):
    member = getattr(owner, stub.name)
    signature = getattr(member, "fget", member).__doc__.splitlines()[0]  # a property's getter has no name
    (real,) = ast.parse(f"def f{signature.replace('::', '.')}: ...").body
    assert outline(stub) == outline(real), signature
    keywords = [each.arg for each in stub.args.args if each.arg != "self"]
    assert keywords == [each.arg for each in real.args.args][len(real.args.args) - len(keywords) :], signature
