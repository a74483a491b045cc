"""The studies' models in stages, for ``torch.distributed.pipelining`` and for Millrace."""

import bisect
from typing import Any

from torch import Tensor, nn
from torch.nn import functional as F


class _Gpt2Embedding(nn.Module):
    def __init__(self, body: Any) -> None:
        super().__init__()
        self.tokens, self.positions = body.wte, body.wpe

    def forward(self, tokens: Tensor) -> Any:
        return self.tokens(tokens) + self.positions.weight[: tokens.shape[1]]


class _Permute(nn.Module):
    def __init__(self, *order: int) -> None:
        super().__init__()
        self._order = order

    def forward(self, x: Tensor) -> Tensor:
        return x.permute(self._order)


def stage_of(model: Any, cuts: tuple[int, ...], rank: int) -> nn.Module:
    """``cuts`` count layers of VGG, or blocks of GPT-2."""
    start, stop = (None, *cuts, None)[rank : rank + 2]
    is_first, is_last = start is None, stop is None
    if isinstance(model, nn.Sequential):  # only contiguous tensors can be sent, and these are channels-last
        return nn.Sequential(
            nn.Identity() if is_first else _Permute(0, 3, 1, 2),
            *model[start:stop],
            nn.Identity() if is_last else _Permute(0, 2, 3, 1),
        )
    body = model.transformer
    return nn.Sequential(
        _Gpt2Embedding(body) if is_first else nn.Identity(),
        *body.h[start:stop],
        *([body.ln_f, model.lm_head] if is_last else []),
    )


def _converted_layers(model: Any) -> dict[str, int]:
    """Returns the names of Millrace's layers, each with the index that cuts refer to."""
    if isinstance(model, nn.Sequential):
        return {str(index): index for index, layer in enumerate(model) if list(layer.parameters())}
    blocks = {f"transformer.h.{index}": index for index in range(len(model.transformer.h))}
    return {"transformer.wte": -1, **blocks, "lm_head": len(blocks)}


def plan_of(model: Any, cuts: tuple[int, ...], hosts: int) -> dict[str, Any]:
    """Returns a plan with the stages of ``stage_of``. The first is replicated on the hosts that are left."""
    replicas = hosts - len(cuts)
    ranks = [list(range(replicas)), *([rank] for rank in range(replicas, hosts))]
    stages: list[dict[str, Any]] = [{"layers": [], "ranks": each} for each in ranks]
    for name, index in _converted_layers(model).items():
        stages[bisect.bisect_right(cuts, index)]["layers"].append(name)
    return {"stages": stages}


def loss_of(logits: Tensor, targets: Tensor) -> Tensor:
    """For classes, or for the next tokens of sequences."""
    if targets.ndim == 2:
        logits, targets = logits.flatten(0, 1), F.pad(targets[:, 1:], (0, 1), value=-100).flatten()
    return F.cross_entropy(logits, targets)
