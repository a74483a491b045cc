"""The studies' models in two stages, for ``torch.distributed.pipelining``."""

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


def stage_of(model: Any, cut: int, rank: int) -> nn.Module:
    """The first stage has ``cut`` layers of VGG, or that many blocks of GPT-2."""
    if isinstance(model, nn.Sequential):  # only contiguous tensors can be sent, and these are channels-last
        stages = [*model[:cut], _Permute(0, 2, 3, 1)], [_Permute(0, 3, 1, 2), *model[cut:]]
    else:
        body = model.transformer
        stages = [_Gpt2Embedding(body), *body.h[:cut]], [*body.h[cut:], body.ln_f, model.lm_head]
    return nn.Sequential(*stages[rank])


def loss_of(logits: Tensor, targets: Tensor) -> Tensor:
    """For classes, or for the next tokens of sequences."""
    if targets.ndim == 2:
        logits, targets = logits.flatten(0, 1), F.pad(targets[:, 1:], (0, 1), value=-100).flatten()
    return F.cross_entropy(logits, targets)
