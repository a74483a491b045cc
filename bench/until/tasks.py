"""The models, data, sample order and evaluation of the studies. Every side gets the same ones."""

import gzip
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.optim.optimizer import ParamsT

from .studies import DISTILGPT2

FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
TEST_IMAGES = 2000
TEST_SEQUENCES = 128
TOKENS = 32  # per sequence
SMOKE_SAMPLES = 64

Batch = tuple[Tensor, Tensor]  # inputs and targets


class Task(ABC):
    """``smoke`` shrinks the data, and replaces a pretrained model with a tiny one."""

    train: Batch
    test: Batch
    test_batch: int
    microbatch_size: int  # of pipelines, unless that gives fewer microbatches than stages

    def __init__(self, smoke: bool = False) -> None:
        self.smoke = smoke

    @abstractmethod
    def model(self) -> Any:
        """Returns a new model in training mode, always with the same weights."""

    @abstractmethod
    def optimizer(self, parameters: ParamsT, lr: float) -> torch.optim.Optimizer: ...

    @abstractmethod
    def loss(self, model: Any, batch: Batch) -> Tensor: ...

    @abstractmethod
    def metrics(self, model: Any, batch: Batch) -> dict[str, Tensor]: ...

    def batches(self, seed: int, size: int, steps: range) -> list[Batch]:
        """The order of the samples depends only on the seed, and not on the batch size."""
        inputs, targets = self.train
        generator, epochs = torch.Generator().manual_seed(seed), steps.stop * size // len(inputs) + 1
        order = torch.cat([torch.randperm(len(inputs), generator=generator) for _ in range(epochs)])
        return [(inputs[rows], targets[rows]) for rows in torch.split(order, size)[steps.start : steps.stop]]

    def test_batches(self) -> list[Batch]:
        inputs, targets = (torch.split(each, self.test_batch) for each in self.test)
        return list(zip(inputs, targets, strict=True))

    def evaluate(self, model: Any, part: int = 0, parts: int = 1) -> dict[str, float]:
        """Returns the means over the test set, or over one of its equal parts."""
        model.eval()
        with torch.no_grad():
            found = [self.metrics(model, batch) for batch in self.test_batches()[part::parts]]
        model.train()
        return {name: sum(float(each[name]) for each in found) / len(found) for name in found[0]}


def read_idx(name: str, header_bytes: int, count: int) -> Tensor:
    with gzip.open(FASHION_MNIST / f"{name}-ubyte.gz") as file:
        return torch.frombuffer(bytearray(file.read(header_bytes + count)), dtype=torch.uint8)[header_bytes:]


def _images(prefix: str, count: int) -> Batch:
    pixels = read_idx(f"{prefix}-images-idx3", 16, count * 28 * 28).view(count, 1, 28, 28)
    labels = read_idx(f"{prefix}-labels-idx1", 8, count).long()
    return pixels, labels


def _normalized(images: Batch) -> Batch:
    """Also pads them to 32 x 32, for the five poolings."""
    return F.pad(images[0], [2] * 4).div(255).sub_(0.286).div_(0.353), images[1]


def _classified(logits: Tensor, labels: Tensor) -> dict[str, Tensor]:
    return {"loss": F.cross_entropy(logits, labels), "accuracy": (logits.argmax(1) == labels).float().mean()}


class NarrowVgg16(Task):
    """VGG-16 with an eighth of the channels, on Fashion-MNIST. Its classifier has 83% of the weights.

    It has neither batch norm nor dropout, so the update does not depend on how a batch is divided.
    """

    microbatch_size = 16

    def __init__(self, smoke: bool = False) -> None:
        super().__init__(smoke)
        self.train = _images("train", SMOKE_SAMPLES if smoke else 60_000)
        self.test = _normalized(_images("t10k", SMOKE_SAMPLES if smoke else TEST_IMAGES))
        self.test_batch = len(self.test[0]) // 8

    def batches(self, seed: int, size: int, steps: range) -> list[Batch]:
        """The training images stay bytes until now, because dozens of processes hold them."""
        return list(map(_normalized, super().batches(seed, size, steps)))

    def model(self) -> nn.Sequential:
        torch.manual_seed(0)
        layers: list[nn.Module] = []
        channels = 1
        for width, depth in ((8, 2), (16, 2), (32, 3), (64, 3), (64, 3)):
            for _ in range(depth):
                layers += [nn.Conv2d(channels, width, 3, padding=1), nn.ReLU()]
                channels = width
            layers.append(nn.MaxPool2d(2))
        layers += [nn.Flatten(), nn.Linear(channels, 1024), nn.ReLU(), nn.Linear(1024, 1024), nn.ReLU()]
        model = nn.Sequential(*layers, nn.Linear(1024, 10))
        for parameter in model.parameters():  # PyTorch's default weights are too small for this depth
            if parameter.ndim == 1:
                nn.init.zeros_(parameter)
            else:
                nn.init.kaiming_normal_(parameter, nonlinearity="relu")
        return model

    def optimizer(self, parameters: ParamsT, lr: float) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, lr, momentum=0.9, fused=True)

    def loss(self, model: Any, batch: Batch) -> Tensor:
        return F.cross_entropy(model(batch[0]), batch[1])

    def metrics(self, model: Any, batch: Batch) -> dict[str, Tensor]:
        return _classified(model(batch[0]), batch[1])


class DistilGpt2(Task):
    """distilgpt2 without dropout, on Python's language reference, which the standard library has as text.

    The tied embedding is frozen. Otherwise DDP and a straight pipeline would send its 154 MB in every step.
    """

    test_batch = 8
    microbatch_size = 2

    def __init__(self, smoke: bool = False) -> None:
        from transformers import AutoTokenizer

        super().__init__(smoke)
        # Many paragraphs occur in several topics, and would be both trained on and tested.
        paragraphs = (" ".join(each.split()) for topic in topics.values() for each in topic.split("\n\n"))
        text = " ".join(dict.fromkeys(paragraphs))
        if smoke:
            tokens = list(text.encode()[: 2 * SMOKE_SAMPLES * TOKENS])
        else:
            tokens = AutoTokenizer.from_pretrained(DISTILGPT2)(text, verbose=False).input_ids
        rows = torch.tensor(tokens).unfold(0, TOKENS, TOKENS)
        rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
        test, train = rows.tensor_split([SMOKE_SAMPLES if smoke else TEST_SEQUENCES])
        self.train, self.test = (train, train), (test, test)  # the model shifts its labels

    def model(self) -> Any:
        from transformers import AutoConfig, AutoModelForCausalLM

        torch.manual_seed(0)
        factory: Any = AutoModelForCausalLM
        settings = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0, "use_cache": False}
        if self.smoke:
            sizes = {"n_layer": 6, "n_embd": 32, "n_head": 2, "vocab_size": 256}
            config = AutoConfig.for_model("gpt2", bos_token_id=0, eos_token_id=0, **sizes, **settings)
            model = factory.from_config(config)
        else:
            model = factory.from_pretrained(DISTILGPT2, **settings)
        model.get_input_embeddings().requires_grad_(False)
        return model.train()

    def optimizer(self, parameters: ParamsT, lr: float) -> torch.optim.Optimizer:
        return torch.optim.AdamW(parameters, lr, fused=True)

    def loss(self, model: Any, batch: Batch) -> Tensor:
        loss: Tensor = model(input_ids=batch[0], labels=batch[1]).loss
        return loss

    def metrics(self, model: Any, batch: Batch) -> dict[str, Tensor]:
        return {"loss": self.loss(model, batch)}


class SmallVocabularyGpt2(DistilGpt2):
    """Keeps only the tokens that occur in the text. The whole head would have the work of four blocks."""

    def __init__(self, smoke: bool = False) -> None:
        super().__init__(smoke)
        self._tokens, rows = torch.unique(torch.cat([self.test[0], self.train[0]]), return_inverse=True)
        test, train = rows[: 4 * self.test_batch], rows[len(self.test[0]) :]
        self.train, self.test = (train, train), (test, test)

    def model(self) -> Any:
        model = super().model()
        table = model.get_input_embeddings().weight[self._tokens]
        model.resize_token_embeddings(len(table))
        for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
            layer.weight = nn.Parameter(table.clone(), requires_grad=False)
        return model

    def metrics(self, model: Any, batch: Batch) -> dict[str, Tensor]:
        logits = model(input_ids=batch[0]).logits
        return _classified(logits[:, :-1].flatten(0, 1), batch[1][:, 1:].flatten())


TASKS: dict[str, Callable[[bool], Task]] = {"vgg16": NarrowVgg16, "distilgpt2": SmallVocabularyGpt2}
