"""Under a launcher, checks that the processes are in the same call of the trainer.

A script often saves in process 0 alone. The other processes then help with that call as soon as they
enter their own next one. Any other difference raises, before the workers' messages can get mixed up.
"""

import contextlib
import threading
from pathlib import Path

from .. import _native
from .._errors import Error, invalid
from .export import current_state, export
from .run import Run

_FAILURE = "failure"  # the script has raised an exception between two calls
_FAILURE_WAIT_S = 10  # for the other processes to reach their next call
_EXPORT = "export_weights"
# In ascending priority. Step comes first, so that a loop of steps needs one round trip for each.
_CALLS = ("step", "fit", "evaluate", "predict", "verify", "gather", _EXPORT, "close")
_SERVED_CALLS = ("state_dict", "save_checkpoint", _EXPORT, _FAILURE)
_NAMES = (*_CALLS, *_SERVED_CALLS)


def agree_on(run: Run, method: str) -> None:
    """Returns when the processes can do ``method`` together. Meanwhile it helps with the others' calls."""
    engine = run.engine
    if method not in _NAMES or not (engine.launched and run.is_active) or engine.in_call:
        return
    is_served = method in _SERVED_CALLS and (run.leads or method != _EXPORT)  # process 0 needs the folder
    own = len(_CALLS) + _SERVED_CALLS.index(method) if is_served else _CALLS.index(method)
    while (highest := int(engine.call(_native.Trainer.all_reduce_max, float(own)))) > 0:
        if highest >= len(_CALLS):
            if _NAMES[highest] == method:
                return
            _serve(run, _NAMES[highest])
        elif (lowest := -int(engine.call(_native.Trainer.all_reduce_max, -float(own)))) == highest:
            return
        elif method != "close":  # which waits until the others close too
            other = _NAMES[lowest if own == highest else highest]
            engine.shared_error = invalid(
                f"this process called {method}() while another called {other}(); make the same calls in "
                "every process"
            )
            raise engine.shared_error


def fail_between_calls(run: Run, message: str) -> None:
    """Ends a launcher's run. If the other processes answer in time, all keep their steps."""
    deadline = threading.Timer(_FAILURE_WAIT_S, run.engine.abort, [message])
    try:
        if run.is_active:
            deadline.start()
            agree_on(run, _FAILURE)
            deadline.cancel()
            _serve(run, _FAILURE)
    finally:
        deadline.cancel()
        run.engine.abort(message)


def _serve(run: Run, method: str) -> None:
    """Does this process's part of a call that only other processes have made."""
    if method == _FAILURE:
        run.link.gather()
        if run.engine.run_dir:
            run.save_if_changed()
        run.handed_over_at = run.position.step
        run.engine.call(_native.Trainer.all_reduce_max, 0.0)  # waits until all have their weights
    elif method == "save_checkpoint":
        run.save()
    elif method == "state_dict":
        current_state(run)
    else:
        with contextlib.suppress(Error):  # process 0 raises it
            export(run, Path(), 1)
