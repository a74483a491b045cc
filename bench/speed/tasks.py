"""A workload in PyTorch: its model, loss, optimizer and batches."""

import importlib
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from .twins import TWINS
from .workloads import ADAMW_LR, BYTE_VALUES, IMAGE_CLASSES, SGD_LR, SGD_MOMENTUM, Workload

Batch = tuple[Tensor, Tensor]
IGNORED = -100  # cross_entropy's ignore_index
NUM_BATCHES = 4  # that a run makes in advance and uses in turn


class Task(nn.Module):
    """A model that returns class scores. Calling the task returns the loss of a batch."""

    def __init__(self, workload: Workload, model: Any, classes: int) -> None:
        super().__init__()
        self.workload, self.classes = workload, classes
        self.model: Any = model.train()

    def forward(self, inputs: Tensor, target: Tensor) -> Tensor:
        return self.loss(self.model(inputs), target)

    def blocks(self) -> list[nn.Module]:
        """The model as a chain with one tensor between blocks, for a pipeline."""
        return list(self.model)

    def loss(self, scores: Tensor, target: Tensor) -> Tensor:
        return F.cross_entropy(scores.flatten(0, -2), target.flatten())

    def optimizer(self, parameters: Iterable[Tensor], fused: bool | None = None) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, lr=SGD_LR, momentum=SGD_MOMENTUM, fused=fused)

    def batch(self, samples: int) -> Batch:
        shape = [samples, *self.workload.shape]
        if self.workload.has_images:
            return torch.randn(shape), torch.randint(self.classes, [samples])
        return torch.randint(self.classes, shape), torch.randint(self.classes, shape)

    def trainer_loss(self) -> Callable[[Tensor, Tensor], Tensor] | None:
        """The argument `loss` of millrace.Trainer."""
        return F.cross_entropy

    def trainer_batch(self, batch: Batch) -> Any:
        return batch


class TorchvisionResNet(Task):
    def __init__(self, workload: Workload) -> None:
        model = importlib.import_module(workload.library).resnet18(**workload.options)
        super().__init__(workload, model, model.fc.out_features)

    def blocks(self) -> list[nn.Module]:
        net = self.model
        return [
            nn.Sequential(net.conv1, net.bn1, net.relu, net.maxpool),
            *(block for group in (net.layer1, net.layer2, net.layer3, net.layer4) for block in group),
            nn.Sequential(net.avgpool, nn.Flatten(), net.fc),
        ]


class TransformersTask(Task):
    """A language model that computes its own loss, trained with AdamW."""

    def forward(self, inputs: Tensor, target: Tensor) -> Tensor:
        loss: Tensor = self.model(input_ids=inputs, labels=target).loss
        return loss

    def optimizer(self, parameters: Iterable[Tensor], fused: bool | None = None) -> torch.optim.Optimizer:
        return torch.optim.AdamW(parameters, lr=ADAMW_LR, fused=fused)

    def trainer_loss(self) -> None:
        return None

    def trainer_batch(self, batch: Batch) -> Any:
        return {"input_ids": batch[0], "labels": batch[1]}


class MaskedBert(TransformersTask):
    def __init__(self, workload: Workload) -> None:
        library = importlib.import_module(workload.library)
        config = library.BertConfig(**workload.options, attn_implementation="sdpa")
        super().__init__(workload, library.BertForMaskedLM(config), config.vocab_size)

    def blocks(self) -> list[nn.Module]:
        return [self.model.bert.embeddings, *self.model.bert.encoder.layer, self.model.cls]

    def batch(self, samples: int) -> Batch:
        ids, labels = super().batch(samples)
        predicted = torch.rand(labels.shape) < 0.15
        predicted[:, 0] = True  # no microbatch is without a label
        return ids, labels.where(predicted, IGNORED)


class Gpt2Embeddings(nn.Module):
    def __init__(self, transformer: Any) -> None:
        super().__init__()
        self.tokens, self.positions, self.dropout = transformer.wte, transformer.wpe, transformer.drop

    def forward(self, ids: Tensor) -> Any:
        return self.dropout(self.tokens(ids) + self.positions.weight[: ids.shape[1]])


class PretrainedGpt2(TransformersTask):
    def __init__(self, workload: Workload) -> None:
        model = importlib.import_module(workload.library).GPT2LMHeadModel.from_pretrained(
            workload.options["path"], attn_implementation="sdpa"
        )
        model.config.use_cache = False
        super().__init__(workload, model, model.config.vocab_size)

    def blocks(self) -> list[nn.Module]:
        body = self.model.transformer
        return [Gpt2Embeddings(body), *body.h, nn.Sequential(body.ln_f, self.model.lm_head)]

    def loss(self, scores: Tensor, target: Tensor) -> Tensor:
        return super().loss(scores, F.pad(target[:, 1:], (0, 1), value=IGNORED))

    def batch(self, samples: int) -> Batch:
        ids, _ = super().batch(samples)
        return ids, ids


CONVERTED: dict[str, Callable[[Workload], Task]] = {
    "torchvision-resnet18": TorchvisionResNet,
    "bert": MaskedBert,
    "distilgpt2": PretrainedGpt2,
}


def make_task(workload: Workload) -> Task:
    torch.manual_seed(0)
    if not workload.builtin:
        return CONVERTED[workload.name](workload)
    twin = TWINS[workload.name](workload.shape, **workload.options)
    return Task(workload, twin, IMAGE_CLASSES if workload.has_images else BYTE_VALUES)


def trained_parameters(module: nn.Module) -> list[Tensor]:
    return [parameter for parameter in module.parameters() if parameter.requires_grad]
