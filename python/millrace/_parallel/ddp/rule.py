"""Runs an exchange rule around the script's optimizer, in place of averaging the gradients.

Before the optimizer's step, the rule gets this process's gradients, and says which to apply. After the step
it gets the new weights, and says with which to go on. millrace/train/script_rule.h runs the rule.
"""

import atexit
import contextlib
import json
import os
import secrets
import socket
import sys
import weakref
from collections.abc import Callable, Container, Sequence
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
from ..._config import Table
from ..._errors import Error
from ..._native import RuleState
from ..._scalers import has_scaler
from ..world import TIMEOUT, Group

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


class _FlatWeights:
    """Copies between some weights, or their gradients, and vectors on the host."""

    def __init__(self, weights: Sequence[Tensor]) -> None:
        self.weights = weights
        self._sizes = [each.numel() for each in weights]

    def new_vector(self) -> Tensor:
        is_double = any(each.dtype == torch.float64 for each in self.weights)
        return torch.zeros(
            sum(self._sizes), dtype=torch.float64 if is_double else torch.float32, device="cpu"
        )

    def matrices(self) -> list[tuple[int, int, int]]:
        """Returns the offset, the rows and the columns of each weight with several dimensions."""
        found, offset = [], 0
        for each in self.weights:
            if each.dim() > 1 and each.numel():
                found.append((offset, len(each), each.numel() // len(each)))
            offset += each.numel()
        return found

    def _pairs(self, vector: Tensor) -> list[tuple[Tensor, Tensor]]:
        parts = zip(self.weights, vector.split_with_sizes(self._sizes), strict=True)
        return [(weight, part.view(weight.shape)) for weight, part in parts]

    def read_weights(self, vector: Tensor) -> Tensor:
        for weight, part in self._pairs(vector):
            part.copy_(weight)
        return vector

    def write_weights(self, vector: Tensor) -> None:
        for weight, part in self._pairs(vector):
            weight.copy_(part)

    def read_gradients(self, vector: Tensor) -> None:
        for weight, part in self._pairs(vector):
            if weight.grad is None:
                part.zero_()
            else:
                part.copy_(weight.grad.to_dense())

    def write_gradients(self, vector: Tensor, fills_missing: bool) -> None:
        for weight, part in self._pairs(vector):
            if weight.grad is None:
                weight.grad = torch.empty_like(weight).copy_(part) if fills_missing else None
            elif weight.grad.is_sparse:
                weight.grad = part.to(weight).to_sparse(weight.grad.sparse_dim())
            else:
                weight.grad.copy_(part)


class RuleExchange:
    """One model's rule. It begins at the first optimizer step, with the weights that are trained then."""

    def __init__(self, model: Module, group: Group, config: str, ignored: Container[str]) -> None:
        self._model, self._group, self._config, self._ignored = weakref.ref(model), group, config, ignored
        self._has_own_steps = _native.rule_makes_own_steps(json.loads(config)["parallel"]["rule"])
        self._running: tuple[_native.ScriptRule, _FlatWeights] | None = None
        self._unstepped: set[int] | None = None  # within an update: the weights that no optimizer has had yet
        self._pid = os.getpid()
        self._hooks = [
            register_optimizer_step_pre_hook(self._before_step),
            register_optimizer_step_post_hook(self._after_step),
        ]

    def _trained(self) -> list[Tensor]:
        named = model.named_parameters() if (model := self._model()) is not None else ()
        return [each for name, each in named if each.requires_grad and name not in self._ignored]

    def _before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> _Arguments | None:
        if torch.compiler.is_compiling():
            raise _unsupported("an exchange rule cannot run inside a compiled optimizer step")
        if _ids_in(optimizer).isdisjoint(map(id, self._trained())):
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
        if self._unstepped is not None:
            self._unstepped -= _ids_in(optimizer)
            if not self._unstepped:
                self._close_update()

    @torch.no_grad()
    def _open_update(self, optimizer: Optimizer) -> None:
        """Runs the rule up to the optimizer's step. The optimizers of one model share an update."""
        if self._unstepped is not None and not self._unstepped.isdisjoint(_ids_in(optimizer)):
            return
        self._close_update()
        rule, flat = self._running = self._running or self._join()
        if not set(map(id, flat.weights)).issuperset(map(id, self._trained())):
            raise _unsupported(
                "more weights are trained than at the rule's first step; call parallelize again"
            )
        flat.read_weights(rule.current())
        flat.read_gradients(rule.gradient())
        rule.start_update(float(optimizer.param_groups[0].get("lr") or 0))
        self._unstepped = {id(each) for each in flat.weights if each.requires_grad}
        if _awaited(rule) == RuleState.WANTS_STEP:
            flat.write_gradients(rule.gradient(), fills_missing=not self._has_own_steps)
        else:  # it has no gradient for this step yet
            for each in flat.weights:
                each.grad = None

    @torch.no_grad()
    def _close_update(self) -> None:
        if self._running is None or self._unstepped is None:
            return
        rule, flat = self._running
        if _awaited(rule) == RuleState.WANTS_STEP:
            flat.read_weights(rule.weights())
            rule.give_step()
        if _awaited(rule) != RuleState.DONE:
            raise _unsupported("this rule makes several steps in one update; it needs millrace.Trainer")
        self._unstepped = None
        flat.write_weights(rule.weights())

    def before_call(self) -> None:
        """Ends an update that waits for weights which no optimizer has."""
        self._close_update()

    def _join(self) -> tuple[_native.ScriptRule, _FlatWeights]:
        """Connects to the other processes, collectively."""
        group, flat = self._group, _FlatWeights(self._trained())
        if has_scaler():
            raise _unsupported(
                "a GradScaler would skip steps in some processes only; use bfloat16, or no scaler"
            )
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
            address, port, token = json.loads(group.text_of_first("rule", json.dumps(invitation)))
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
            weights = flat.read_weights(flat.new_vector())
            rule = _native.ScriptRule(place, address, self._config, weights, flat.matrices())
        atexit.register(self._finish_at_exit)
        return rule, flat

    def _finish_at_exit(self) -> None:
        if hasattr(sys, "last_value"):  # the script has failed, so the others must not wait for it
            self._running = None
        self.finish()

    @torch.no_grad()
    def finish(self) -> None:
        """Waits for the other processes, and gives all the weights that the rule agrees on."""
        for hook in self._hooks:
            hook.remove()
        atexit.unregister(self._finish_at_exit)
        if self._running is None or os.getpid() != self._pid:
            return
        try:
            self._close_update()
            rule, flat = self._running
            flat.read_weights(rule.current())
            rule.start_finish()
            _awaited(rule)
            flat.write_weights(rule.weights())
        finally:
            self._running = None


def _ids_in(optimizer: Optimizer) -> set[int]:
    return {id(each) for group in optimizer.param_groups for each in group["params"]}


def _awaited(rule: _native.ScriptRule) -> RuleState:
    """The rule's own waits have a timeout."""
    while (state := rule.wait(_SIGNAL_S)) == RuleState.BUSY:
        pass
    return state
