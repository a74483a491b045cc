"""Runs an exchange rule around the script's optimizer, in place of averaging the gradients.

Before the optimizer's step, the rule gets this process's gradients, and says which to apply. After the step
it gets the new weights, and says with which to go on. millrace/runtime/train/script_rule.h runs the rule.
"""

import atexit
import collections
import contextlib
import itertools
import json
import os
import secrets
import socket
import sys
import weakref
import zlib
from collections.abc import Callable, Container, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from ... import _native
from ..._errors import Error, invalid, warn
from ..._native import RuleState
from ..._script.config import Table
from ..._script.scalers import has_scaler
from ..world import TIMEOUT, Group
from .flat_weights import FlatWeights
from .saved_rule import OptimizerEntries, SavedRule, checksum, trained_checksums

_SIGNAL_S = 0.2  # between the moments at which a wait lets Python handle Ctrl-C
_Arguments = tuple[tuple[Any, ...], dict[str, Any]]


def _unsupported(message: str) -> Error:
    return Error(message, code="unsupported", key="parallel.rule")


def rule_config(keys: Table, options: Table, processes: int) -> str:
    """Returns the configuration of a rule. Raises for one that needs to own the optimizer."""
    parallel = {"workers": processes, "timeout_s": TIMEOUT.total_seconds(), **keys}
    config = json.dumps({"parallel": parallel, "rule": options, "train": {"batch": 1 << 30}})
    if _native.rule_applies_sgd(config):
        raise _unsupported(
            "with these options the rule makes the optimizer's step itself; it needs millrace.Trainer"
        )
    return config


class _Running:
    """A rule that has begun, and what Python keeps beside its memory."""

    def __init__(self, rule: _native.ScriptRule, flat: FlatWeights, run: str) -> None:
        self.rule, self.flat, self.run = rule, flat, run
        self.step = 0  # the number of updates that have ended
        self.frozen: set[int] = set()  # the indices of the weights that the last update did not train
        # For each gradient on its way, a wait that tells which weights any process has used.
        self.uses: collections.deque[Callable[[], list[int]]] = collections.deque()
        self.unstepped: set[int] | None = None  # within an update: the weights that no optimizer has had yet
        # If updates outlast the optimizers' steps, the script may save within one, which needs a copy.
        self.may_stay_open = False
        self.memory_before_step: dict[str, Tensor] | None = None


class RuleExchange:
    """One model's rule. It begins at the first optimizer step, with the weights that are trained then.

    If the script loads a saved state, the rule begins from that, at the next call with gradients.
    ``replaced`` has the checksums of this process's weights before process 0's took their place.
    """

    def __init__(
        self, model: Module, group: Group, config: str, ignored: Container[str], replaced: Mapping[str, int]
    ) -> None:
        self._model, self._group, self._config, self._ignored = weakref.ref(model), group, config, ignored
        self._traits = _native.RuleTraits(json.loads(config)["parallel"]["rule"])
        received = trained_checksums(model) if replaced else {}
        self._replaced = {(name, received[name]): own for name, own in replaced.items()}
        self._running: _Running | None = None
        self._final: SavedRule | None = None  # the state just before ``finish``
        self._entries = OptimizerEntries(model, self._save)
        self._has_searched = self._has_stepped = False
        self._num_joins, self._pid = 0, os.getpid()
        self._hooks = [
            register_optimizer_step_pre_hook(self._before_step),
            register_optimizer_step_post_hook(self._after_step),
        ]

    def _named(self) -> dict[str, Tensor]:
        named = model.named_parameters() if (model := self._model()) is not None else ()
        return {name: each for name, each in named if name not in self._ignored}

    def _trained(self) -> dict[str, Tensor]:
        return {name: each for name, each in self._named().items() if each.requires_grad}

    def _before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> _Arguments | None:
        if torch.compiler.is_compiling():
            raise _unsupported("an exchange rule cannot run inside a compiled optimizer step")
        if _ids_in(optimizer).isdisjoint(map(id, self._trained().values())):
            return None
        closure: Callable[[], object] | None = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is None:
            self._open_update(optimizer)
            return None

        def and_exchange() -> object:  # the closure computes the gradients, as under Lightning
            loss = closure()
            self._open_update(optimizer)
            return loss

        return args[:1], kwargs | {"closure": and_exchange}

    def _after_step(self, optimizer: Optimizer, args: object, kwargs: object) -> None:
        if (running := self._running) and running.unstepped is not None:
            running.unstepped -= _ids_in(optimizer)
            if not running.unstepped:
                self._close_update()

    @torch.no_grad()
    def _open_update(self, optimizer: Optimizer) -> None:
        """Runs the rule up to the optimizer's step. The optimizers of one model share an update."""
        self._entries.attach(optimizer)
        if self._running and not (self._running.unstepped or set()).isdisjoint(_ids_in(optimizer)):
            return
        is_first, self._has_stepped = not self._has_stepped, True
        if is_first and has_scaler():
            raise _unsupported(
                "a GradScaler would skip steps in some processes only; use bfloat16, or no scaler"
            )
        self._catch_up()
        if self._running is None:
            self._agree(None)
            self._running = self._join(FlatWeights(self._trained()), None, {})
        running = self._running
        rule, flat = running.rule, running.flat
        if not set(map(id, flat.weights)).issuperset(map(id, self._trained().values())):
            raise _unsupported(
                "more weights are trained than at the rule's first step; call parallelize again"
            )
        if not self._traits.own_steps:
            running.uses.append(self._group.start_maximum([each.grad is not None for each in flat.weights]))
        elif is_first or running.may_stay_open:
            running.memory_before_step = rule.save()
        flat.read_weights(rule.current())
        flat.read_gradients(rule.gradient())
        if self._start_update(running, float(optimizer.param_groups[0].get("lr") or 0)):
            flat.write_gradients(rule.gradient(), running.uses.popleft()() if running.uses else None)
        else:  # it has no gradient for this step yet
            for each in flat.weights:
                each.grad = None

    def _start_update(self, running: _Running, lr: float) -> bool:
        """Returns whether the rule wants the optimizer's step."""
        running.frozen = running.flat.frozen()
        running.unstepped = {id(each) for each in running.flat.weights if each.requires_grad}
        running.rule.start_update(running.step, lr)
        return _awaited(running.rule) == RuleState.WANTS_STEP

    @torch.no_grad()
    def _close_update(self) -> None:
        if (running := self._running) is None or running.unstepped is None:
            return
        rule, flat = running.rule, running.flat
        if _awaited(rule) == RuleState.WANTS_STEP:
            flat.read_weights(rule.weights())
            rule.give_step()
        if _awaited(rule) != RuleState.DONE:
            raise _unsupported("this rule makes several steps in one update; it needs millrace.Trainer")
        running.may_stay_open |= bool(running.unstepped)
        running.unstepped = running.memory_before_step = None
        running.step += 1
        flat.write_weights(rule.weights(), running.frozen)

    def before_call(self) -> None:
        if not self._has_searched:
            self._has_searched = True
            self._entries.search()
        self._catch_up()

    @torch.no_grad()
    def _catch_up(self) -> None:
        """Takes up a loaded state, or ends an update that waits for weights which no optimizer has."""
        if saved := self._entries.loaded():
            self._entries.search()
            self._entries.clear_loaded()
            running = self._running
            if not running or (saved["run"], saved["step"]) != (running.run, running.step):
                self._resume(saved)
        self._close_update()
        if self._running:
            self._running.flat.update_unfrozen()

    def _setup(self, flat: FlatWeights) -> str:
        config = json.loads(self._config)
        shapes = [[*each.shape, each.dtype == torch.float64] for each in flat.weights]
        digest = zlib.crc32(json.dumps([flat.names, shapes]).encode())
        return json.dumps(
            [config["parallel"]["rule"], config["rule"], self._group.size, digest], sort_keys=True
        )

    @torch.no_grad()
    def _save(self) -> SavedRule | None:
        """Returns this process's state. It needs no call in the other processes."""
        if not self._traits.own_steps:  # such a rule has communicated before the step
            self._close_update()
        if (running := self._running) is None:
            return self._final
        rule, flat, is_open = running.rule, running.flat, running.unstepped is not None
        memory = running.memory_before_step if is_open else rule.save()
        if memory is None:
            raise _unsupported("the rule's state cannot be saved between the steps of two optimizers")
        has_own_weights = not self._traits.equal_replicas or is_open
        return SavedRule(
            setup=self._setup(flat),
            names=flat.names,
            run=running.run,
            process=self._group.rank,
            step=running.step,
            memory=memory,
            uses=[wait() for wait in running.uses],
            withheld=dict(flat.withheld),
            before_step=rule.current().clone() if is_open else None,
            weights=flat.read_weights(flat.new_vector(), as_in_model=True) if has_own_weights else None,
            checksums=list(map(checksum, flat.weights)) if has_own_weights else [],
        )

    def _agree(self, saved: SavedRule | None, fits: bool = True) -> tuple[bool, bool]:
        """Returns whether all loaded states fit, and whether each is its process's own. Collective."""
        # Processes of a rule that goes by the order of arrival need not be at the same step.
        step = -1 if saved is None else 0 if self._traits.ordered else saved["step"]
        is_foreign = saved is not None and saved["process"] != self._group.rank
        last, negated_first, misfits, has_foreign = self._group.maximum([step, -step, not fits, is_foreign])
        if last != -negated_first:
            raise invalid(
                "the processes have loaded different steps of the exchange rule, or only some have loaded "
                "it; load the optimizer's state dict of the same step in all"
            )
        return not misfits, not has_foreign

    def _resume(self, saved: SavedRule) -> None:
        """Begins from a loaded state, collectively. One that does not fit is dropped."""
        self._end()
        named = self._named()
        flat = FlatWeights({name: named[name] for name in saved["names"] if name in named})
        fits, is_own = self._agree(
            saved, saved["setup"] == self._setup(flat) and self._trained().keys() <= set(flat.names)
        )
        if not fits:
            warn(
                "millrace: the loaded optimizer is of another rule, other options, other trained weights or "
                "another number of processes, so the rule starts anew from process 0's weights"
            )
            self._group.broadcast(list(self._trained().values()), 0)
            return
        if saved["process"] != self._group.rank:
            warn(
                f"millrace: this process continues as a copy of process {saved['process']}, whose optimizer "
                "it has loaded; to resume a rule exactly, save and load a checkpoint in each process"
            )
        if is_own and saved["weights"] is not None:
            # Undoes what ``release`` and the first broadcast did, but not the script's own changes.
            pairs = zip(flat.names, flat.pairs(saved["weights"]), saved["checksums"], strict=True)
            for name, (weight, own), expected in pairs:
                found = checksum(weight)
                if expected in (found, self._replaced.get((name, found))):
                    weight.copy_(own)
        flat.withheld = {index: each.cpu() for index, each in saved["withheld"].items()}
        before_step = None if saved["before_step"] is None else saved["before_step"].cpu()
        running = self._running = self._join(flat, before_step, saved["memory"])
        running.step, running.frozen = saved["step"], flat.frozen()
        running.uses.extend(each.copy for each in saved["uses"])
        if before_step is not None:
            self._start_update(running, 0)

    def _join(self, flat: FlatWeights, weights: Tensor | None, memory: Mapping[str, Tensor]) -> _Running:
        """Connects to the other processes, collectively. ``weights`` take the place of the model's."""
        group = self._group
        group.check_equal(enumerate(flat.weights), "trained parameters")
        with contextlib.ExitStack() as stack:
            invitation, descriptor = None, -1
            if group.rank == 0:
                is_local = os.environ.get("LOCAL_WORLD_SIZE") == str(group.size)
                address = "127.0.0.1" if is_local else os.environ.get("MASTER_ADDR") or socket.gethostname()
                family = socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM)[0][0]
                listener = stack.enter_context(
                    socket.create_server((address if is_local else "", 0), family=family)
                )
                listener.setblocking(False)
                invitation, descriptor = (
                    [address, listener.getsockname()[1], secrets.token_hex()],
                    listener.fileno(),
                )
            self._num_joins += 1
            address, port, token = json.loads(
                group.text_of_first(f"rule/{self._num_joins}", json.dumps(invitation))
            )
            place = (
                group.rank,
                group.size,
                port,
                descriptor,
                os.environ.get("MILLRACE_SECRET") or token,
                "gloo",
                0,
                "",
            )
            weights = flat.read_weights(flat.new_vector()) if weights is None else weights
            on_host = {name: each.cpu() for name, each in memory.items()}
            rule = _native.ScriptRule(place, address, self._config, weights, flat.matrices(), on_host)
        atexit.register(self._finish_at_exit)
        return _Running(rule, flat, group.text_of_first(f"run/{self._num_joins}", secrets.token_hex(8)))

    def _end(self) -> Tensor | None:
        """Ends the rule, collectively, and returns the weights that it agrees on. The model keeps its own."""
        atexit.unregister(self._finish_at_exit)
        running, self._running = self._running, None
        if running is None:
            return None
        rule = running.rule
        if _awaited(rule) == RuleState.WANTS_STEP:
            rule.give_step()
            _awaited(rule)
        for wait in running.uses:
            wait()
        running.flat.read_weights(rule.current())
        rule.start_finish()
        _awaited(rule)
        return rule.weights()

    def _finish_at_exit(self) -> None:
        if hasattr(sys, "last_value"):  # the script has failed, so the others must not wait for it
            self._running = None
        self.finish()

    @torch.no_grad()
    def finish(self) -> None:
        """Waits for the other processes, and gives all the weights that the rule agrees on."""
        for hook in self._hooks:
            hook.remove()
        try:
            if (running := self._running) is None or os.getpid() != self._pid:
                return
            self._close_update()
            final, agreed, flat = self._save(), self._end(), running.flat
            assert final is not None and agreed is not None
            # Weights that are still frozen get process 0's values, which the rule has not moved.
            frozen = running.frozen & flat.frozen()
            stays = self._group.maximum([index in frozen for index in range(len(flat.weights))])
            pairs = itertools.compress(flat.pairs(agreed), stays)
            self._group.broadcast([part.copy_(weight) for weight, part in pairs], 0)
            flat.write_weights(agreed)
            if final["checksums"]:
                final["checksums"] = list(map(checksum, flat.weights))
            self._final = final
            self._entries.detach_at_next_step()
        finally:
            self._running = None
            atexit.unregister(self._finish_at_exit)


def _ids_in(optimizer: Optimizer) -> set[int]:
    return {id(each) for group in optimizer.param_groups for each in group["params"]}


def _awaited(rule: _native.ScriptRule) -> RuleState:
    """The rule's own waits have a timeout."""
    while (state := rule.wait(_SIGNAL_S)) == RuleState.BUSY:
        pass
    return state
