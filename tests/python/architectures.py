"""Small versions of eleven architectures: seeded, with dropout off and batch norm frozen."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.nn import functional as F

CLASSES = 10
VOCABULARY = 50
IGNORED = -100


@dataclass
class Case:
    """`batch(samples, length, seed)` makes a batch. Images ignore the length."""

    model: nn.Module
    loss: Callable[[Any, Any], torch.Tensor] | None
    batch: Callable[[int, int, int], Any]


ARCHITECTURES: dict[str, Callable[[], Case]] = {}


def seeded(build):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        case = build()
        case.model.train()
        for module in case.model.modules():
            if isinstance(module, nn.BatchNorm2d):
                module.eval()
                module.running_mean.normal_(std=0.1)
                module.running_var.uniform_(0.8, 1.2)
    return case


def architecture(build):
    def make():
        return seeded(build)

    ARCHITECTURES[build.__name__] = make
    return make


def images(samples, length, seed):
    generator = torch.Generator().manual_seed(seed)
    pixels = torch.randn(samples, 3, 32, 32, generator=generator)
    return pixels, torch.randint(CLASSES, (samples,), generator=generator)


def segmented_images(samples, length, seed):
    generator = torch.Generator().manual_seed(seed)
    pixels = torch.randn(samples, 3, 16, 16, generator=generator)
    labels = torch.randint(CLASSES, (samples, 16, 16), generator=generator)
    return pixels, labels.masked_fill(torch.rand(labels.shape, generator=generator) < 0.2, IGNORED)


def text(samples, length, seed):
    """Padded on the right, where the labels are ignored. The first sample has the full length."""
    generator = torch.Generator().manual_seed(seed)
    tokens = torch.randint(3, VOCABULARY, (samples, length), generator=generator)
    lengths = torch.randint(min(2, length), length + 1, (samples, 1), generator=generator)
    lengths[0] = length
    mask = torch.arange(length) < lengths
    return {
        "input_ids": tokens * mask,
        "attention_mask": mask.long(),
        "labels": tokens.masked_fill(~mask, IGNORED),
    }


def translations(samples, length, seed):
    return text(samples, length, seed) | {"labels": text(samples, length + seed % 3, seed + 1)["labels"]}


def tagged_text(samples, length, seed):
    return text(samples, length, seed)["input_ids"], text(samples, length, seed + 1)["labels"]


def token_loss(logits, labels):
    return F.cross_entropy(logits.flatten(0, 1), labels.flatten())


@architecture
def resnet18():
    from torchvision.models import resnet18

    return Case(resnet18(num_classes=CLASSES), F.cross_entropy, images)


@architecture
def mobilenet_v3_small():
    from torchvision.models import mobilenet_v3_small

    model = mobilenet_v3_small(num_classes=CLASSES, width_mult=0.5, dropout=0.0)
    for module in model.modules():
        if isinstance(module, nn.Conv2d):  # keeps the signal alive without batch statistics
            nn.init.kaiming_normal_(module.weight)
    return Case(model, F.cross_entropy, images)


@architecture
def densenet():
    from torchvision.models import DenseNet

    model = DenseNet(growth_rate=4, block_config=(2, 2), num_init_features=8, num_classes=CLASSES)
    return Case(model, F.cross_entropy, images)


@architecture
def convnext():
    from torchvision.models.convnext import CNBlockConfig, ConvNeXt

    blocks = [CNBlockConfig(8, 16, 2), CNBlockConfig(16, None, 2)]
    return Case(ConvNeXt(blocks, layer_scale=0.5, num_classes=CLASSES), F.cross_entropy, images)


@architecture
def vit():
    from torchvision.models import VisionTransformer

    model = VisionTransformer(
        32, 8, num_layers=2, num_heads=2, hidden_dim=16, mlp_dim=32, num_classes=CLASSES
    )
    nn.init.normal_(model.heads.head.weight, std=0.2)  # zero by default, which stops all other gradients
    return Case(model, F.cross_entropy, images)


def double_convolution(inputs, outputs):
    return nn.Sequential(
        nn.Conv2d(inputs, outputs, 3, padding=1),
        nn.BatchNorm2d(outputs),
        nn.ReLU(inplace=True),
        nn.Conv2d(outputs, outputs, 3, padding=1),
        nn.ReLU(inplace=True),
    )


class UNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.down = nn.ModuleList([double_convolution(3, 4), double_convolution(4, 8)])
        self.middle = double_convolution(8, 16)
        self.enlarge = nn.ModuleList(
            [nn.ConvTranspose2d(16, 8, 2, 2), nn.Upsample(scale_factor=2, mode="bilinear")]
        )
        self.up = nn.ModuleList([double_convolution(16, 8), double_convolution(12, 4)])
        self.head = nn.Conv2d(4, CLASSES, 1)

    def forward(self, x):
        skips = []
        for block in self.down:
            skips.append(block(x))
            x = F.max_pool2d(skips[-1], 2)
        x = self.middle(x)
        for enlarge, block in zip(self.enlarge, self.up, strict=True):
            x = block(torch.cat([enlarge(x), skips.pop()], 1))
        return self.head(x)


@architecture
def unet():
    return Case(UNet(), F.cross_entropy, segmented_images)


@architecture
def gpt2():
    from transformers import GPT2Config, GPT2LMHeadModel

    sizes = {"vocab_size": VOCABULARY, "n_positions": 64, "n_embd": 16, "n_layer": 2, "n_head": 2}
    config = GPT2Config(
        **sizes, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0, bos_token_id=1, eos_token_id=2
    )
    return Case(GPT2LMHeadModel(config), None, text)


TRANSFORMER = {
    "vocab_size": VOCABULARY,
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "max_position_embeddings": 64,
}


@architecture
def bert():
    from transformers import BertConfig, BertForMaskedLM

    config = BertConfig(**TRANSFORMER, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    return Case(BertForMaskedLM(config), None, text)


@architecture
def llama():
    from transformers import LlamaConfig, LlamaForCausalLM

    return Case(LlamaForCausalLM(LlamaConfig(**TRANSFORMER, num_key_value_heads=1)), None, text)


@architecture
def t5():
    from transformers import T5Config, T5ForConditionalGeneration

    sizes = {"vocab_size": VOCABULARY, "d_model": 16, "d_kv": 8, "d_ff": 32, "num_layers": 2, "num_heads": 2}
    config = T5Config(**sizes, dropout_rate=0.0, decoder_start_token_id=0)
    return Case(T5ForConditionalGeneration(config), None, translations)


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, 12, padding_idx=0)
        self.lstm = nn.LSTM(12, 16, num_layers=2, batch_first=True)
        self.head = nn.Linear(16, VOCABULARY)

    def forward(self, tokens):
        return self.head(self.lstm(self.embedding(tokens))[0])


@architecture
def lstm():
    return Case(Tagger(), token_loss, tagged_text)
