"""Reads from the calling code whether it got a submodule from the model, as in ``model.encoder(x)``."""

import dis
import inspect
import types
from typing import cast

from torch.nn import Module

from ... import _torch

_VARIABLES = ("LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL", "LOAD_NAME", "STORE_FAST_LOAD_FAST")
_ACCESSORS = (getattr, enumerate, zip, list, iter, reversed)
ITERATOR_METHODS = ("__iter__", "children", "named_children", "modules", "named_modules")


def comes_from_model(frame: types.FrameType, module: Module, model: Module) -> bool:
    """Follows the frame's names and attributes, with their present values, up to its current instruction.

    The last expression that leads to ``module`` decides. No code of the script runs for this.
    """
    holders = {id(each) for each in model.modules() if any(part is module for part in each.modules())}
    holders.discard(id(model))
    proxy = vars(model).get("module", model)
    variables = {**frame.f_builtins, **frame.f_globals, **frame.f_locals}
    assigned: dict[str, bool] = {}  # the result at each variable's last assignment
    values: list[object] = [None, None, None]  # what each instruction has loaded, where that is known

    def accessed(otherwise: bool) -> bool:
        """Decides for a call such as ``enumerate(model)``, whose argument has just been loaded."""
        is_whole = values[-1] is model or values[-1] is proxy
        return values[-1] is model if is_whole and any(values[-2] is f for f in _ACCESSORS) else otherwise

    result = False
    for step in dis.get_instructions(frame.f_code):
        if step.offset > frame.f_lasti:
            break
        names = step.argval if isinstance(step.argval, tuple) else (step.argval,)  # Python 3.13 fuses two
        if step.opname.startswith("STORE_") and step.opname not in ("STORE_ATTR", "STORE_SUBSCR"):
            count = step.opname.count("STORE_")
            assigned.update(dict.fromkeys(names[:count], result))
            names = names[count:]
        if step.opname.startswith(_VARIABLES):
            for name in names:
                values.append(variables.get(name))
                result = accessed(result)
                result = assigned.get(name, False) if id(values[-1]) in holders else result
        elif step.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            owner = values[-1]
            values[-1] = _attribute(model if owner is proxy else owner, step.argval)
            is_access = step.argval in (*ITERATOR_METHODS, "get_submodule") and (
                owner is model or owner is proxy
            )
            if is_access or (id(values[-1]) in holders and id(owner) not in holders):
                result = owner is model
            result = accessed(result)
        elif step.opname not in ("EXTENDED_ARG", "PUSH_NULL"):
            if (container := _container(step, values)) is model or container is proxy:
                result = container is model
            values.append(None)
    return result


def _attribute(owner: object, name: str) -> object:
    """Looks an attribute up without descriptors."""
    if issubclass(type(owner), Module) and name in (children := _torch.children(cast(Module, owner))):
        return children[name]
    return inspect.getattr_static(owner, name, None)


def _container(step: dis.Instruction, values: list[object]) -> object:
    """Returns what the instruction indexes or iterates over."""
    if step.opname == "BINARY_SUBSCR" or step.argrepr == "[]":
        return values[-2]
    if step.opname in ("BUILD_SLICE", "BINARY_SLICE"):
        return values[-4 if step.arg == 3 else -3]  # the slice may have a step
    if step.opname == "GET_ITER":
        return values[-1]
    return None
