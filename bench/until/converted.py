"""The models and data of the studies. Millrace and DDP start from the same weights, and read one file."""

import gzip
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import nn

FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
TEXT = Path("/usr/share/common-licenses/GPL-3")
TEST_IMAGES = 2000
TEST_SEQUENCES = 8
TOKENS = 64


def loss(logits: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(logits.flatten(0, -2), target.flatten())


def narrow_vgg16() -> nn.Module:
    """An eighth of the channels, and no dropout. The classifier has 83% of the weights, against 89%.

    It has batch norm, because without it a trial run with PyTorch learned nothing in 60 steps.
    """
    layers: list[nn.Module] = []
    channels = 1
    for width, depth in ((8, 2), (16, 2), (32, 3), (64, 3), (64, 3)):
        for _ in range(depth):
            layers += [nn.Conv2d(channels, width, 3, padding=1, bias=False), nn.BatchNorm2d(width), nn.ReLU()]
            channels = width
        layers.append(nn.MaxPool2d(2))
    layers += [nn.Flatten(), nn.Linear(channels, 1024), nn.ReLU(), nn.Linear(1024, 1024), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(1024, 10))


class Gpt2Logits(nn.Module):
    """The tied embedding is frozen. Otherwise even a pipeline would send its 154 MB in every step."""

    def __init__(self, smoke: bool) -> None:
        from transformers import AutoConfig, AutoModelForCausalLM

        super().__init__()
        factory: Any = AutoModelForCausalLM
        if smoke:
            sizes = {"n_layer": 2, "n_embd": 32, "n_head": 2, "vocab_size": 256}
            config = AutoConfig.for_model("gpt2", bos_token_id=0, eos_token_id=0, **sizes)
            self.gpt2 = factory.from_config(config)
        else:
            self.gpt2 = factory.from_pretrained("distilbert/distilgpt2")
        self.gpt2.get_input_embeddings().requires_grad_(False)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.gpt2(tokens, use_cache=False).logits
        return logits


def make_model(task: str, smoke: bool) -> nn.Module:
    torch.manual_seed(0)
    return (narrow_vgg16() if task == "vgg16" else Gpt2Logits(smoke)).train()


def read_idx(name: str, header_bytes: int, count: int) -> torch.Tensor:
    with gzip.open(FASHION_MNIST / f"{name}-ubyte.gz") as file:
        return torch.frombuffer(bytearray(file.read(header_bytes + count)), dtype=torch.uint8)[header_bytes:]


def _images(smoke: bool) -> dict[str, torch.Tensor]:
    """Padded to 32 x 32 for the five poolings."""
    data = {}
    for split, prefix, full in (("train", "train", 60_000), ("test", "t10k", TEST_IMAGES)):
        count = 128 if smoke else full
        pixels = read_idx(f"{prefix}-images-idx3", 16, count * 28 * 28).view(count, 1, 28, 28)
        data[f"{split}.input"] = nn.functional.pad(pixels, [2] * 4).div(255).sub_(0.286).div_(0.353)
        data[f"{split}.target"] = read_idx(f"{prefix}-labels-idx1", 8, count).long()
    return data


def _sequences(smoke: bool) -> dict[str, torch.Tensor]:
    from transformers import AutoTokenizer

    if smoke:
        tokens = list(TEXT.read_bytes())
    else:
        tokenizer = AutoTokenizer.from_pretrained("distilbert/distilgpt2")
        tokens = tokenizer(TEXT.read_text(), verbose=False).input_ids
    rows = torch.tensor(tokens).unfold(0, TOKENS + 1, TOKENS)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    data = {}
    for split, part in (("test", rows[:TEST_SEQUENCES]), ("train", rows[TEST_SEQUENCES:])):
        data[f"{split}.input"] = part[:, :-1].contiguous()
        data[f"{split}.target"] = part[:, 1:].contiguous()
    return data


def write_task(task: str, smoke: bool, folder: Path) -> None:
    """Writes data.safetensors, and then the model folder."""
    import millrace

    data = _images(smoke) if task == "vgg16" else _sequences(smoke)
    save_file(data, folder / "data.safetensors")
    example = (data["train.input"][:4], data["train.target"][:4])
    millrace.convert(make_model(task, smoke), example, folder / "model", loss=loss)
