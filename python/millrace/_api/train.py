"""Runs a run.toml from Python."""

import contextlib
import ctypes
import importlib
import json
import numbers
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from .._errors import Error, invalid, native_error
from .._launch.cpus import cpus_for_children, set_cpus
from .._system import installation
from .._system.signals import on_stop_signal

_PR_SET_PDEATHSIG = 1


def _raise(error: BaseException) -> None:
    raise error


@on_stop_signal(_raise)
def train(
    config: str | os.PathLike[str] | Mapping[str, object],
    *,
    graph: object = None,
    overrides: Mapping[str, object] | None = None,
    processes: int | None = None,
    hosts: str | os.PathLike[str] | None = None,
    backend: str = "",
    run_dir: str | os.PathLike[str] = "",
    resume: str | os.PathLike[str] = "",
    fresh: bool = False,
    verbose: bool = False,
) -> dict[str, Any]:
    """Trains as ``millrace train`` does, and prints its progress.

    Without ``processes`` or ``hosts`` the run is in this process and does not hold the GIL. Under
    torchrun, mpirun or Slurm it joins the other processes. With either argument, progress goes to standard
    error instead of standard output.

    Args:
        config: The run's TOML file, or a dict of its tables.
        graph: The data of a builtin graph model: a PyTorch Geometric ``Data``, or a dict with
            ``edge_index``, ``x``, ``y`` and any of ``train_mask``, ``val_mask`` and ``test_mask``. It is
            stored in the folder ``graphs`` beside the run folder.
        overrides: Values that replace the file's, such as ``{"train.lr": 0.1}``.
        processes: Starts this many processes and spreads the workers over them.
        hosts: A file of hosts on which to start the processes, over ssh.
        backend: ``"gloo"``, ``"mpi"`` or ``"nccl"``, between processes.
        run_dir: The run folder. Default: ``runs/NAME``.
        resume: A run folder or checkpoint to continue from.
        fresh: Profiles again even if a profile is cached.
        verbose: Also prints the alternative plans, the timing tables and every evaluation.

    Returns:
        The run's ``done`` event: ``run_dir``, ``steps``, ``samples``, ``train_s``, ``accuracy`` and
        ``interrupted``, and for a regression ``rmse``.

    Raises:
        Error: The input was rejected or the run failed.
        KeyboardInterrupt: After Ctrl-C, once a checkpoint has been saved.
        SystemExit: The same after SIGTERM, SIGUSR1 or SIGHUP, unless the program handles them itself.
    """
    _check_config(config, graph, hosts)
    values = dict(overrides or {})
    if graph is not None:
        from .._formats.node_data import store_graph

        runs = Path(run_dir).absolute().parent if run_dir else Path("runs")
        values |= {"data.name": "graph", "data.path": store_graph(graph, runs / "graphs")}
    settings = [f"{key}={_toml_value(value)}" for key, value in values.items()]
    sys.stdout.flush()
    with _config_file(config) as file:
        if processes is None and hosts is None and _runs_in_this_process(file, settings):
            from .. import _native
            from .._launch.checkpoint_lookup import lookup

            with lookup().starting():
                folders = os.fspath(run_dir), os.fspath(resume)
                text = _native.train(file, settings, *folders, backend, fresh, verbose)
            answer: dict[str, Any] = json.loads(text)
        else:
            options = {
                "processes": "" if processes is None else str(processes),
                "hosts": os.fspath(hosts or ""),
                "backend": backend,
                "run-dir": os.fspath(run_dir),
                "resume": os.fspath(resume),
            }
            arguments = [f"--{name}={value}" for name, value in options.items() if value]
            arguments += [f"--set={setting}" for setting in settings] + (["--fresh"] if fresh else [])
            arguments += ["--verbose"] if verbose else []
            answer = _launch([*arguments, os.fspath(Path(file).absolute())])
        if "error" in answer:
            raise native_error(answer["error"], from_toml=True)
    del answer["event"]
    return answer


def _runs_in_this_process(file: str, settings: list[str]) -> bool:
    """Whether the run has no use for a process per GPU."""
    importlib.import_module("torch")  # loads libtorch for the extension module
    from .. import _native

    try:
        return _native.default_processes(file, settings) == 1
    except Error:
        return True  # training reports it, in the words of a TOML file


def _check_config(config: object, graph: object, hosts: object) -> None:
    if not isinstance(config, str | os.PathLike | Mapping):
        remedy = (
            "millrace.Trainer trains a torch.nn.Module"
            if graph is None
            else 'a graph needs a builtin model (gcn, graphsage, gat or gcnii): {"model": {"name": "gcn"}}'
        )
        found = type(config).__name__
        raise invalid(f"expected a TOML file or a dict of its tables, found a {found}; {remedy}")
    if isinstance(config, Mapping) and hosts is not None:
        raise invalid("every host reads the configuration, so pass a TOML file")


@contextlib.contextmanager
def _config_file(config: str | os.PathLike[str] | Mapping[str, object]) -> Iterator[str]:
    """Yields the configuration's path. A dict becomes a temporary file, which errors do not mention."""
    if not isinstance(config, Mapping):
        yield os.fspath(config)
        return
    try:
        text = json.dumps(dict(config), default=os.fspath, allow_nan=False)
    except (TypeError, ValueError) as error:
        message = f"the tables may hold only finite numbers, strings, paths, lists and dicts ({error})"
        raise invalid(message) from None
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "run.json")
        file.write_text(text, encoding="utf-8")
        try:
            yield str(file)
        except Error as error:
            if error.file == str(file):
                error.file = error.line = None
            raise


def _toml_value(value: object) -> str:
    if isinstance(value, numbers.Real) and not isinstance(value, bool):
        return str(value)  # TOML writes inf and nan as Python does
    return json.dumps(value, default=os.fspath, ensure_ascii=False)


def _launch(arguments: list[str]) -> dict[str, Any]:
    """Runs Millrace's launcher and returns its ``done`` event or its error."""
    prctl, cpus = ctypes.CDLL(None).prctl, cpus_for_children()

    def in_child() -> None:
        prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
        set_cpus(0, cpus)

    with subprocess.Popen(
        [installation.PROGRAM, "train", "--json", *arguments],
        env=installation.program_environment(),
        stdout=subprocess.PIPE,
        text=True,
        # The launcher must get Ctrl-C once, from here: a second signal would end it without saving.
        start_new_session=True,
        preexec_fn=in_child,
    ) as launcher:
        answer: dict[str, Any] | None = None
        try:
            for line in launcher.stdout or ():
                with contextlib.suppress(json.JSONDecodeError):  # MPI may print here too
                    event = json.loads(line)
                    if "error" in event or event.get("event") == "done":
                        answer = event
        except BaseException:
            launcher.send_signal(signal.SIGINT)
            launcher.communicate()
            raise
    if answer is None:
        raise Error(f"millrace train ended with status {launcher.returncode} and no result")
    return answer
