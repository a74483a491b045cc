"""A tied Llama on several hosts with ``torch.distributed.pipelining``, balanced by the times of its parts."""

import itertools
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import pipelining
from torch.nn import functional as F

from ..shapes import Shape
from .common import tokens

_MICROBATCHES = (4, 8, 16)
_IGNORED = -100


class _Part(nn.Module):
    """Some blocks, perhaps after the embedding or before the head."""

    def __init__(self, model: Any, blocks: range, is_first: bool, is_last: bool) -> None:
        super().__init__()
        body = model.model
        self.embedding = body.embed_tokens if is_first else nn.Identity()
        self.blocks, self.rotary = nn.ModuleList(body.layers[index] for index in blocks), body.rotary_emb
        self.head = nn.Sequential(body.norm, model.lm_head) if is_last else nn.Identity()

    def forward(self, x: Tensor) -> Any:
        x = self.embedding(x)
        angles = self.rotary(x, torch.arange(x.shape[1])[None])
        for block in self.blocks:
            x = block(x, position_embeddings=angles)
        return self.head(x)


def _loss(logits: Tensor, batch: Tensor) -> Tensor:
    return F.cross_entropy(logits.flatten(0, 1), F.pad(batch[:, 1:], (0, 1), value=_IGNORED).flatten())


def _backward_s(forward: Callable[[], Any]) -> float:
    """The first pass allocates the gradients, and the later ones add to them."""
    times = []
    for _ in range(3):
        start_s = time.process_time()
        forward().sum().backward()
        times.append(time.process_time() - start_s)
    return min(times[1:])


class _Balance(NamedTuple):
    step_s: float
    microbatches: int
    beside_head: int  # the blocks on the host that has the head; the others share the rest evenly


def _evenly(blocks: int, hosts: int) -> list[int]:
    return [(blocks + host) // hosts for host in range(hosts)]


def _balance(model: Any, shape: Shape, microbatches: int, is_v: bool) -> _Balance:
    batch = tokens(shape, 0)[: shape.samples // microbatches]
    hidden = torch.randn(*batch.shape, shape.width, requires_grad=True)
    blocks, head = _Part(model, range(2), False, False), _Part(model, range(0), False, True)
    block_s, head_s = _backward_s(lambda: blocks(hidden)) / 2, _backward_s(lambda: _loss(head(hidden), batch))
    model.zero_grad()

    def with_blocks(count: int) -> _Balance:
        others = _evenly(shape.blocks - count, dist.get_world_size() - 1)
        loads = [head_s + count * block_s, *(blocks * block_s for blocks in others)]
        filling_s = 0 if is_v else sum(loads) - max(loads)
        return _Balance(microbatches * max(loads) + filling_s, microbatches, count)

    return min(map(with_blocks, range(2 if is_v else 0, shape.blocks - dist.get_world_size() + 1)))


class Pipeline(nn.Module):
    """This host's stages.

    With 1F1B the first and the last host hold the tied weight, and sum its gradient. With ``is_v`` the
    schedule is ZB-V, whose four stages on two hosts leave both ends on host 0.
    """

    def __init__(self, model: Any, shape: Shape, is_v: bool) -> None:
        super().__init__()
        rank, hosts = dist.get_rank(), dist.get_world_size()
        counts = [each for each in _MICROBATCHES if hosts <= each <= shape.samples]
        chosen = [min(_balance(model, shape, count, is_v) for count in counts) if rank == 0 else None]
        dist.broadcast_object_list(chosen)
        assert chosen[0] is not None
        _, microbatches, near = chosen[0]
        far = shape.blocks - near
        first = min(near, far // 2)  # makes the four stages about equal
        sizes = [first, far // 2, far - far // 2, near - first] if is_v else [*_evenly(far, hosts - 1), near]
        ranks = [0, 1, 1, 0] if is_v else list(range(hosts))
        self.layout = f"stages of {sizes} blocks, {microbatches} microbatches"
        spans = [range(*ends) for ends in itertools.pairwise([0, *itertools.accumulate(sizes)])]
        own = [index for index, owner in enumerate(ranks) if owner == rank]
        self.parts = nn.ModuleList(_Part(model, spans[i], i == 0, i == len(ranks) - 1) for i in own)
        stages: Any = [
            pipelining.PipelineStage(part, index, len(ranks), torch.device("cpu"))
            for part, index in zip(self.parts, own, strict=True)
        ]
        kind: Any = pipelining.ScheduleZBVZeroBubble if is_v else pipelining.Schedule1F1B
        # Each stage would scale the tied gradient, so the loss is scaled instead.
        self._schedule = kind(
            stages if is_v else stages[0],
            microbatches,
            loss_fn=lambda logits, batch: _loss(logits, batch) / microbatches,
            scale_grads=False,
        )
        self._is_first, self._is_last, self._sums_tied = rank == 0, rank == ranks[-1], not is_v
        self._tied = [model.lm_head.weight] if rank in (0, ranks[-1]) else []
        self._ends: Any = dist.new_group([0, hosts - 1])
        model.model.embed_tokens.sparse = True  # or every microbatch would fill and add a whole table

    def backward(self, batch: Tensor) -> float | None:
        losses: list[Tensor] = []
        for weight in self._tied if self._is_first else ():
            weight.grad = torch.zeros_like(weight)
        targets = {"target": batch, "losses": losses} if self._is_last else {}
        self._schedule.step(*([batch] if self._is_first else []), **targets, return_outputs=False)
        for weight in self._tied if self._sums_tied else ():
            dist.all_reduce(weight.grad, group=self._ends)
        return sum(each.item() for each in losses) if losses else None
