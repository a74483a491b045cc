"""Ends a run, and gives the model its trained weights."""

import contextlib
import os

import torch

from .._errors import Error, warn
from .agreement import agree_on
from .run import Run, open_runs

_DISCARDED = (
    "the last steps are lost, because a model on the meta device gets no weights back; "
    "call export_weights() or save_checkpoint() before closing, or pass run_dir"
)


def close(run: Run, dropped: bool = False) -> None:
    if run.closed:
        return
    try:
        steps = run.position.step
        agree_on(run, "close")
        if steps == run.handed_over_at:
            pass  # the model may have newer weights
        elif run.is_active:
            run.link.gather(closing=True)
            if run.engine.run_dir and not dropped:
                run.save_if_changed()
            if run.link.has_trained_meta_tensors and steps not in (run.saved_steps, run.taken_steps):
                warn(_DISCARDED)
        elif run.was_activated and steps and not run.weights.in_files:
            warn("the run failed, so the model keeps the weights that it last received; resume the run")
        elif not dropped and (run.engine.running or not run.started):  # the run had nothing left to do
            run.close_unused()
    finally:
        run.closed = True
        open_runs.discard(run)
        run.resume.close()
        run.link.close()
        if run.started:
            run.backend.close()
        run.engine.close()
        run.pinned.restore()


def drop(run: Run) -> None:
    """Closes the run of a trainer that is no longer referenced."""
    if os.getpid() == run.pid:  # not in a forked loader worker
        with contextlib.suppress(Error):
            close(run, dropped=True)


def hand_over(model: torch.nn.Module, run_dir: str) -> None:
    """Gives the model the weights of its open runs, before a new trainer starts from it.

    An exception that a notebook keeps refers to the earlier trainer, which is then not dropped in time.
    """
    for run in list(open_runs):
        if not run.was_activated or run.engine.in_call or os.getpid() != run.pid:
            continue
        if set(map(id, run.model.parameters())).isdisjoint(map(id, model.parameters())):
            continue
        if not run.is_active:  # it has failed
            close(run)
            continue
        if run.position.step != run.handed_over_at:
            run.link.gather()
            if run.engine.run_dir:
                run.save_if_changed()
            run.link.release()
        run.handed_over_at = run.position.step
        if (
            run_dir
            and run.engine.run_dir
            and os.path.realpath(run_dir) == os.path.realpath(run.engine.run_dir)
        ):
            close(run)  # it has locked the folder
