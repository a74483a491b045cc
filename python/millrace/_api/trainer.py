"""``millrace.Trainer``: trains a ``torch.nn.Module`` on the native runtime."""

import contextlib
import dataclasses
import os
import threading
import weakref
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

import torch

from .. import _native
from .._convert.module.batch import Loss
from .._convert.module.state import check_module
from .._convert.weights.weights import InitialWeights, open_weights
from .._errors import Error, invalid
from .._remote.moves import return_to_script
from .._reports.events import Event, Listener
from .._reports.plan import Plan
from .._reports.verification import Verification
from .._script.config import Config, Table, split_fallback
from .._script.optimizer import OptimizerReader, Optimizers
from .._training import closing
from .._training.agreement import agree_on, fail_between_calls
from .._training.backend_choice import place_trainer
from .._training.backends.attached_weights import copy_of_module
from .._training.data.data import Batches, Collate, Reading, test_batching, undistributed
from .._training.evaluation import Evaluation
from .._training.export import current_state, explain_missing_weights, export
from .._training.fit import Fit, FitOptions
from .._training.metrics import Metrics
from .._training.recovery.recovery import Recovery, resume_choices
from .._training.recovery.replay import ReplayingEngine
from .._training.run import Run
from .._training.single_steps import SingleSteps
from .._training.state.resume import ResumePoint
from .._training.state.schedulers import Schedulers
from .._training.state.updates import Updates

_STARTING_CALLS = ("plan", "step", "fit", "evaluate", "verify")  # each may bring the first batch


class Trainer:
    """Trains an unmodified PyTorch model across threads, processes and machines.

    A batch is ``(inputs, target)``, where ``inputs`` is a tensor, a tuple of tensors or a dict of keyword
    arguments. With ``loss=None`` it is the dict alone. Dimension 0 is the batch. Sizes and structure
    may change from one batch to the next. A list also holds positional arguments, so pass a list of images as
    ``((images,), target)``. Any other object is the model's one argument.

    The first batch converts, profiles and plans the model. One that does not convert whole runs in Python,
    around the submodules that do; ``millrace.explain`` shows which.

    Failures raise ``millrace.Error`` and keep the last good weights. The trainer stays usable unless a
    process was lost, a wait timed out or planning failed. ``train={"on_nonfinite": "skip"}`` skips an update
    with a NaN or an infinity instead of failing. A batch whose targets are all ignored has a NaN loss, as in
    PyTorch, and training goes on.

    Args:
        model: The module. A model wholly in ``eval()`` trains in training mode; submodules in ``eval()``
            inside a model in ``train()`` stay so.
        optimizer: Any optimizer, or a list with disjoint parameters. The workers run ``SGD``, ``Adam``,
            ``AdamW``, ``RMSprop`` and ``Muon``. Any other runs its own ``step``.
        live: Updates the model after every call and before every callback, instead of on its first use.
            Under a launcher, that replaces calling ``gather`` after every step.
        loss: ``loss(output, target)``, a mean over the global batch. ``None``: the model returns the loss,
            alone, as ``.loss`` or ``["loss"]``, or first in a tuple.
        weights: For a model on the meta device: a safetensors file, an index of shards, a folder with
            either, or a Transformers model's name on the Hugging Face Hub. Each process reads only its own
            part, and only tensors on the CPU get values back.
        quantize: ``"int8"`` or ``"nf4"``: replaces the model's frozen matrices with read-only ones in 8 or
            4 bits. With ``weights`` only the workers quantize, and exports have the original values.
        lr_scheduler: A scheduler or a list of them. Checkpoints hold their state.
        lr_interval: When a scheduler advances: ``"step"``, ``"epoch"`` or ``"manual"``, or a list with one
            per scheduler. One whose ``step`` takes a metric advances at each evaluation of ``fit``. One
            whose ``step`` takes the epoch, as in timm, advances per epoch, and its ``step_update`` per step.
        parallel: The ``[parallel]`` table of run.toml. What it leaves out or sets to ``None`` is planned.
        rule: The ``[rule]`` table.
        train: The ``[train]`` table, without the optimizer's keys. It holds ``clip_norm``, for example.
            ``{"fallback": "error"}`` raises instead of running the model in Python. ``seed`` seeds shuffling
            and dropout. It defaults to the checkpoint's, else to that of ``torch.manual_seed`` if that is
            below 2^42 and there is no launcher, else to 1.
        processes: Local processes, this one included. Under torchrun, mpirun or Slurm the script joins that
            world instead, and every process makes the same calls. Default: one per GPU with
            ``train={"device": "cuda"}``, else 1.
        batches: What the processes of a launcher pass. ``"global"``: the same data, unless it has a
            ``DistributedSampler``; other differences raise. ``"local"``: each its own shard, to ``plan``,
            ``step``, ``fit`` and ``evaluate``. ``"process-0"``: global data, which only process 0 reads after
            the first batch.
        run_dir: The folder for metrics, checkpoints and the report. Default: ``runs/NAME``, after the model's
            class. A loop of ``step`` calls logs its metrics, and saves on closing, only if this is given.
        resume: A run folder or checkpoint to continue from. ``"auto"``: the latest checkpoint in
            ``run_dir``, if there is one.
        callbacks: Functions of each step's ``Event``, or objects with any of the methods ``on_step``,
            ``on_eval``, ``on_epoch``, ``on_checkpoint``, ``on_recovery``, ``on_done`` and ``on_note``. They
            run in process 0. Checkpoints hold those that have ``state_dict`` and ``load_state_dict``.
            ``on_epoch`` follows the epoch's evaluation, and gets ``epoch`` and ``step``.
        backend: ``"gloo"``, ``"nccl"`` or, under a launcher, ``"mpi"``. Default: NCCL on GPUs, else the
            launcher's.
        verbose: ``True`` prints the plan, a progress bar and the result. ``2`` adds the alternative plans,
            the timing tables and every evaluation. ``False`` prints nothing.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        optimizer: Optimizers,
        *,
        loss: Loss | None = None,
        weights: str | os.PathLike[str] | None = None,
        quantize: str | None = None,
        live: bool = False,
        lr_scheduler: object = None,
        lr_interval: str | Sequence[str] = "step",
        parallel: Table | None = None,
        rule: Table | None = None,
        train: Table | None = None,
        processes: int | None = None,
        batches: str = "global",
        run_dir: str | os.PathLike[str] | None = None,
        resume: str | os.PathLike[str] | None = None,
        callbacks: Sequence[object] = (),
        backend: str = "",
        verbose: bool | int = True,
    ) -> None:
        check_module(model)
        if processes is not None and (type(processes) is not int or processes < 1):
            raise invalid(f"processes must be a whole number from 1, not {processes!r}")
        if batches not in ("global", "local", "process-0"):
            raise invalid(f'batches must be "global", "local" or "process-0", not {batches!r}')
        process, launched = _native.find_world(backend)
        self._reading = Reading(batches, process, launched)
        if launched > 1 and processes not in (None, 1, launched):
            raise invalid(f"processes={processes}, but the launcher started {launched}; leave out processes")
        if launched == 1 and backend not in ("", "gloo", "nccl"):
            raise invalid(f"the backend {backend} needs a launcher; local processes use gloo or nccl")
        if resume == "auto" and not run_dir:
            raise invalid('resume="auto" needs run_dir: it resumes or starts the run in that folder')
        return_to_script(model)
        reader = OptimizerReader(model, optimizer)
        updates = Updates(reader, Schedulers(lr_scheduler, lr_interval, reader.optimizers))
        train, forbids_fallback = split_fallback(train)
        train, processes, backend = place_trainer(model, parallel, rule, train, processes, backend, launched)
        config = Config(parallel, rule, train, max(launched, processes))
        source = open_weights(model, weights, quantize, config.train.pop("init_weights", None))
        if source.in_files and (reason := "live=True" if live else reader.why_not_native()):
            raise invalid(f"{reason} needs the weights in the model, but it is on the meta device")
        listener = Listener(list(callbacks), int(verbose or 0) if process == 0 else 0)
        run_dir = os.fspath(run_dir or "")
        choices = resume_choices(config.parallel, run_dir, os.fspath(resume or ""), processes, launched)
        engine = ReplayingEngine(max(launched, processes), launched > 1, listener, run_dir, backend)
        closing.hand_over(model, run_dir)
        if isinstance(source, InitialWeights):
            source.load()
            listener.console.note(source.report)
        elif source.in_files:
            explain_missing_weights(model)
        point = ResumePoint(engine, config, listener, choices)
        self._run = Run(
            model,
            loss,
            source,
            updates,
            config,
            engine,
            listener,
            point,
            live,
            process == 0,
            forbids_fallback,
        )
        self._run.shards = self._reading.shards
        self._recovery = Recovery(self._run, engine)
        self._single_steps = SingleSteps(self._run, self._recovery)
        self._finalizer = weakref.finalize(self, closing.drop, self._run)
        self._lock = threading.RLock()
        self._has_failed_call = False  # the last call raised
        self._fit: Fit | None = None
        self._last_fit: Fit | None = None

    def __enter__(self) -> "Trainer":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is None:
            self.close()
            return
        engine = self._run.engine
        if engine.launched and error is not engine.shared_error:  # the other processes may not be here
            message = f"another process failed with {type(error).__name__}: {error}"
            if self._has_failed_call:
                engine.abort(message)
            else:
                with contextlib.suppress(Error):
                    fail_between_calls(self._run, message)
        with contextlib.suppress(Error):
            if isinstance(error, KeyboardInterrupt):
                self._run.save_if_changed()
        with contextlib.suppress(Error):
            self.close()

    @property
    def run_dir(self) -> Path | None:
        """The run folder once it exists, in process 0."""
        return self._run.listener.run_dir

    @property
    def global_step(self) -> int:
        """The steps made so far, including those before ``resume``.

        With ``resume`` under a launcher, reading this or ``epoch`` before the first batch asks the other
        hosts, because any of them may have the checkpoint. One process may read it alone.
        """
        self._single_steps.knows_position = True
        return self._run.agreed_position().step

    @property
    def epoch(self) -> int:
        """The epochs that ``fit`` has finished, including those before ``resume``."""
        return self._run.agreed_position().epoch

    @property
    def best(self) -> Event | None:
        """The ``eval`` event of ``fit`` with the best value of ``monitor``, in process 0."""
        best = self._run.state.monitor.best
        return None if best is None else Event(best)

    def plan(self, batch: object) -> Plan:
        """Converts, profiles and plans for batches like this one, without training."""
        with self._calling("plan") as run:
            run.start(batch)
            return run.backend.plan_for(batch)

    def step(self, batch: object) -> float:
        """One optimizer step; returns the global batch's loss. Needs a schedule with a flush."""
        with self._calling("step", in_callbacks=False):
            return self._single_steps.step(batch, self._reading)

    def fit(
        self,
        train_data: object,
        test_data: object = None,
        *,
        epochs: int | None = None,
        batch_size: int | None = None,
        collate_fn: Collate | None = None,
        data_id: str = "",
        metrics: Mapping[str, object] | None = None,
        monitor: str = "loss",
        mode: str | None = None,
        patience: int | None = None,
        keep_best: bool = False,
    ) -> Event:
        """Trains, shows progress and writes the run folder.

        Ctrl-C, or an exception in the data or a callback, ends the run after the steps in progress. It
        saves a checkpoint and then raises. SIGTERM, SIGUSR1 and SIGHUP do the same with ``SystemExit``,
        unless the program handles them itself. After Ctrl-C, a callback or data set that hangs is interrupted
        within six seconds. The next ``fit`` first finishes the interrupted epoch, or the interrupted call if
        ``epochs`` is the same.

        Args:
            train_data: A ``DataLoader``, a ``Dataset``, which is shuffled in every epoch, or an
                ``IterableDataset``. A list or a generator holds batches unless ``batch_size`` or
                ``collate_fn`` is given. A generator lasts one epoch. ``set_epoch`` is called on data sets and
                samplers that have it.
            test_data: Batched like the training data, and evaluated after every epoch.
            epochs: Further epochs. With ``resume``, the calls count from the run's start, and skip what the
                checkpoint has done. Default: ``train["epochs"]``, or 1.
            batch_size: The global batch size, or this process's with ``batches="local"``. Default: from
                ``train["batch"]``, else the size of the trainer's first batch, else 128. A short last batch
                is kept unless ``train["drop_last"]`` is set.
            collate_fn: Makes a batch of a list of samples. By default, lists of numbers become tensors, and
                text columns that the model does not read are ignored.
            data_id: Names the training data, by a version or a hash. A resumed run compares it.
            metrics: As in ``evaluate``. They are added to each ``eval`` event, but not to metrics.jsonl.
            monitor: The metric for ``best``, ``patience``, ``keep_best`` and plateau schedulers: ``"loss"``,
                ``"accuracy"`` or a name in ``metrics``.
            mode: Whether its ``"min"`` or ``"max"`` is best. Required for a metric of your own.
            patience: Stops after this many evaluations in a row without a new best value.
            keep_best: Keeps the best checkpoint, and its ``model.safetensors``, in ``run_dir/best``.

        Returns:
            The ``done`` event: ``run_dir``, ``steps``, ``samples``, ``train_s`` and ``accuracy``.
        """
        with self._calling("fit", in_callbacks=False) as run:
            epochs = run.config.train.get("epochs", 1) if epochs is None else epochs
            options = FitOptions(epochs, data_id, Metrics(metrics), monitor, mode, patience, keep_best)
            train, test = self._batches(train_data, batch_size, collate_fn, training=True), None
            run.shards = train.shards
            if not run.started:
                run.start(train.peek(), train.explaining_errors)
            if test_data is not None:
                test = self._batches(test_data, *test_batching(train_data, test_data, batch_size, collate_fn))
            fit = self._fit = Fit(run, self._recovery, train, test, options)
            try:
                done = fit.run(self._last_fit)
            finally:
                self._fit, self._last_fit = None, fit if fit.has_read else self._last_fit
            if run.engine.launched:  # one process could not read the weights alone
                run.gather(optimizer=False)
            return done

    def stop(self) -> None:
        """From a callback: ends ``fit`` after the current step. It saves a checkpoint and returns."""
        with self._calling("stop"):
            if self._fit is None:
                raise invalid("stop() ends a running fit(); call it from a callback")
            self._fit.stop()

    def evaluate(
        self,
        data: object,
        *,
        batch_size: int | None = None,
        collate_fn: Collate | None = None,
        metrics: Mapping[str, object] | None = None,
    ) -> dict[str, float]:
        """``{"loss": ...}``, with ``"accuracy"`` for a classification loss. Every sample counts once.

        ``metrics`` adds values by name. Each is a ``function(outputs, targets)`` of the whole data, or has
        the methods ``reset``, ``update(output, target)`` and ``compute``, as in torchmetrics, which saves
        memory. For a function, shorter batches are padded: integers with -100, other values with 0. Without
        ``loss``, the targets are the batch's ``labels``. Metrics cost a second forward pass.
        """
        # Batches are read ahead of a step callback, so its draws would make their order depend on timing.
        in_epoch = self._fit is not None and self._run.position.step_in_epoch > 0
        with self._calling("evaluate") as run, torch.random.fork_rng(devices=[], enabled=in_epoch):
            return Evaluation(run, self._batches(data, batch_size, collate_fn), Metrics(metrics)).run()

    def predict(self, inputs: object) -> Any:
        """The model's output in evaluation mode, in its own structure. Needs an earlier batch or ``plan``."""
        with self._calling("predict") as run:
            if not run.started:
                raise invalid("predict() needs a plan; call plan(batch), step() or fit() first")
            return run.predict(inputs)

    def verify(self, batch: object) -> Verification:
        """Compares one step of this configuration with the eager module. The weights stay unchanged.

        It compares the loss, every gradient and the update, with the same dropout masks and batch norm
        statistics on both sides. The tolerance is 1e-4 in float32 and 1e-9 in float64. A codec may add its
        error bound, and Muon the rounding errors that it amplifies. After a difference, PyTorch's log-softmax
        and then its matrix products are repeated in float64, because their float32 sums over a large
        vocabulary can be less exact than Millrace's.
        """
        with self._calling("verify", in_callbacks=False) as run:
            if "local" in run.config.train:
                raise Error(
                    "verify() compares with backpropagation, whose gradients are not those of local "
                    "learning; verify the model without this key",
                    code="unsupported",
                    key="train.local",
                )
            run.start(batch)
            with run.workers(follows=False):
                tensors = run.training_tensors(batch)  # which may change the backend
                result = run.backend.verify(batch, tensors)
            run.listener.console.say(str(result))
            return result

    def state_dict(self) -> dict[str, Any]:
        """A copy of the current weights, which the module loads with ``strict=True``.

        Every process gets the whole model, even if the module is on the meta device.
        """
        if self._run.closed and not self._run.weights.in_files:
            return copy_of_module(self._run.model, self._run.weights)
        with self._calling("state_dict") as run:
            if not run.started:
                run.load_resumed_weights()
            return current_state(run) if run.started else copy_of_module(run.model, run.weights)

    def gather(self) -> None:
        """Gives the model and the optimizer their current values now, instead of on first use.

        Under a launcher, call it in every process before using the weights between steps, or the
        optimizer's state.
        """
        with self._calling("gather") as run:
            if run.started and (lack := run.gather(optimizer=True)):
                raise Error(lack, code="unsupported")

    def export_weights(self, folder: str | os.PathLike[str], *, max_shard_bytes: int = 5 * 10**9) -> None:
        """Writes the current weights as safetensors shards with an index, a few tensors at a time.

        A model from Transformers gets its configurations, and the keys that ``save_pretrained`` would write.
        One from peft gets its adapters, and its Transformers base unless that is known to equal its files.
        ``from_pretrained`` loads the folder. Under a launcher every process calls this, and process 0 writes.

        It refuses a folder that holds the run's initial weights, or any that no export wrote, and the trainer
        stays usable. A model from peft writes only its adapters there.
        """
        if type(max_shard_bytes) is not int or max_shard_bytes < 1:
            raise invalid(f"max_shard_bytes must be a whole number from 1, not {max_shard_bytes!r}")
        path = Path(folder).absolute()
        with self._calling("export_weights") as run:
            if not run.started:
                raise invalid("there is nothing to export before the first batch")
            export(run, path, max_shard_bytes)

    def save_checkpoint(self) -> Path | None:
        """Saves the run's state in the run folder, for ``resume``. Returns ``run_dir``."""
        with self._calling("save_checkpoint") as run:
            if not run.started:
                raise invalid("there is nothing to save before the first batch")
            run.save()
        return self.run_dir

    def close(self) -> None:
        """Leaves the trained state in the model and the optimizer, and ends threads and processes.

        With ``weights``, tensors on the meta device and the optimizer stay as they are.
        """
        with self._calling("close", in_callbacks=False) as run:
            self._finalizer.detach()
            self._last_fit = None
            closing.close(run)

    @contextlib.contextmanager
    def _calling(self, method: str, in_callbacks: bool = True) -> Iterator[Run]:
        run = self._run
        if not self._lock.acquire(blocking=False):
            raise invalid(f"{method}() was called while another thread uses the trainer; use a callback")
        try:
            if run.engine.in_call and not in_callbacks:
                raise invalid(f"{method}() cannot be called from a callback; stop() ends fit() from there")
            if method != "close" and (run.closed or (run.started and not run.engine.running)):
                raise invalid("the trainer is closed, or an earlier call failed")
            with torch.inference_mode(False):
                if method != "close":  # closing agrees itself, because dropping a trainer also closes it
                    agree_on(run, method)
                self._has_failed_call = True
                if method in _STARTING_CALLS:
                    run.meet()
                yield run
                self._has_failed_call = False
        finally:
            self._lock.release()

    def _batches(
        self, data: object, size: int | None, collate_fn: Collate | None, training: bool = False
    ) -> Batches:
        train = self._run.settings.get("train", self._run.config.train)
        seed, drop_last = (self._run.seed(), train.get("drop_last", False)) if training else (None, False)
        reading = Reading() if self._run.engine.in_call else self._reading  # callbacks run in process 0
        if not training and self._run.engine.launched and (whole := undistributed(data)) is not data:
            data = whole
            reading = dataclasses.replace(reading, mode="global") if reading.mode == "local" else reading
        default_size = train.get("batch") and max(1, train["batch"] // reading.shards)
        batches = Batches(data, size, collate_fn, default_size, seed, drop_last, reading)
        if not batches.is_list:
            batches.around_reads = self._run.link.guarded
        return batches
