"""Under a launcher, checks that the processes are in the same call of the trainer.

A script often saves in process 0 alone. The other processes then help with that call as soon as they
enter their own next one. Any other difference raises, before the workers' messages can get mixed up.
"""

from collections.abc import Callable

from .. import _native
from .._errors import invalid
from .engine import Engine

FAILURE = "failure"  # the script has raised an exception between two calls
_EXPORT = "export_weights"
# In ascending priority. Step comes first, so that a loop of steps needs one round trip for each.
_CALLS = ("step", "fit", "evaluate", "predict", "verify", _EXPORT, "close")
_SERVED_CALLS = ("state_dict", "save_checkpoint", _EXPORT, FAILURE)
_NAMES = (*_CALLS, *_SERVED_CALLS)


def agree_on_call(engine: Engine, method: str, leads: bool, serve: Callable[[str], None]) -> None:
    """Returns when the processes can do ``method`` together. ``serve`` helps with the others' calls."""
    if method not in _NAMES:
        return
    is_served = method in _SERVED_CALLS and (leads or method != _EXPORT)  # process 0 needs the folder
    own = len(_CALLS) + _SERVED_CALLS.index(method) if is_served else _CALLS.index(method)
    while (highest := int(engine.call(_native.Trainer.all_reduce_max, float(own)))) > 0:
        if highest >= len(_CALLS):
            if _NAMES[highest] == method:
                return
            serve(_NAMES[highest])
        elif (lowest := -int(engine.call(_native.Trainer.all_reduce_max, -float(own)))) == highest:
            return
        elif method != "close":  # which waits until the others close too
            other = _NAMES[lowest if own == highest else highest]
            engine.shared_error = invalid(
                f"this process called {method}() while another called {other}(); make the same calls in "
                "every process"
            )
            raise engine.shared_error
