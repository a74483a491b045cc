"""A workload in PyTorch: its model, loss, optimizer and batches."""

import copy
import importlib
import math
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from .twins import TWINS
from .workloads import ADAMW_LR, BYTE_VALUES, IMAGE_CLASSES, SGD_LR, SGD_MOMENTUM, Workload

Batch = tuple[Tensor, ...]  # the inputs, then the target
IGNORED = -100  # cross_entropy's ignore_index


class Task(nn.Module):
    """A model that returns class scores. Calling the task returns the loss of a batch."""

    def __init__(self, workload: Workload, model: Any, classes: int) -> None:
        super().__init__()
        self.workload, self.classes = workload, classes
        self.model: Any = model.train()

    def forward(self, *batch: Tensor) -> Tensor:
        inputs, target = batch
        return self.loss(self.model(inputs), target)

    def casting(self) -> AbstractContextManager[Any]:
        """The context in which a script calls the model."""
        return nullcontext()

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

    def batches(self) -> list[Batch]:
        """The same in every process."""
        torch.manual_seed(1)
        return [self.batch(self.workload.batch) for _ in range(self.workload.num_batches)]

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


class AdamWTask(Task):
    def optimizer(self, parameters: Iterable[Tensor], fused: bool | None = None) -> torch.optim.Optimizer:
        return torch.optim.AdamW(parameters, lr=ADAMW_LR, fused=fused)


class TorchvisionClassifier(AdamWTask):
    def __init__(self, workload: Workload) -> None:
        name, classes = workload.name.replace("-", "_"), 1000
        model = importlib.import_module(workload.library).get_model(name, num_classes=classes)
        super().__init__(workload, model, classes)


class SmallMlp(AdamWTask):
    def __init__(self, workload: Workload) -> None:
        width = workload.options["width"]
        first, second = nn.Linear(math.prod(workload.shape), width), nn.Linear(width, width)
        layers = nn.Flatten(), first, nn.ReLU(), second, nn.ReLU(), nn.Linear(width, IMAGE_CLASSES)
        super().__init__(workload, nn.Sequential(*layers), IMAGE_CLASSES)


class TimmClassifier(AdamWTask):
    def __init__(self, workload: Workload) -> None:
        model = importlib.import_module(workload.library).create_model(**workload.options)
        super().__init__(workload, model, model.num_classes)


class RecurrentTagger(nn.Module):
    def __init__(self, workload: Workload) -> None:
        super().__init__()
        width, kind = workload.options["hidden_size"], getattr(nn, workload.name.upper())
        self.embedding = nn.Embedding(BYTE_VALUES, width)
        self.layers = kind(width, batch_first=True, **workload.options)
        self.head = nn.Linear(2 * width, BYTE_VALUES)

    def forward(self, ids: Tensor) -> Any:
        return self.head(self.layers(self.embedding(ids))[0])


def transformer_tagger(workload: Workload) -> nn.Module:
    width, layer = (
        workload.options["d_model"],
        nn.TransformerEncoderLayer(**workload.options, batch_first=True),
    )
    return nn.Sequential(
        nn.Embedding(BYTE_VALUES, width), nn.TransformerEncoder(layer, 4), nn.Linear(width, BYTE_VALUES)
    )


class Tagger(AdamWTask):
    def __init__(self, build: Callable[[Workload], nn.Module], workload: Workload) -> None:
        super().__init__(workload, build(workload), BYTE_VALUES)

    def trainer_loss(self) -> Callable[[Tensor, Tensor], Tensor]:
        return self.loss


class Denoiser(nn.Module):
    """Every sample has the same noise level."""

    def __init__(self, workload: Workload) -> None:
        super().__init__()
        self.unet = importlib.import_module(workload.library).UNet2DModel(**workload.options)

    def forward(self, images: Tensor) -> Any:
        return self.unet(images, images.new_full(images.shape[:1], 500)).sample


class PromptedDenoiser(nn.Module):
    """Every sample has the same noise level, and the same prompt of 77 tokens."""

    def __init__(self, workload: Workload) -> None:
        super().__init__()
        options = workload.options
        self.transformer = importlib.import_module(workload.library).SD3Transformer2DModel(**options)
        self.prompt = nn.Buffer(torch.randn(77, options["joint_attention_dim"]))
        self.pooled = nn.Buffer(torch.randn(options["pooled_projection_dim"]))

    def forward(self, images: Tensor) -> Any:
        samples = images.shape[0]
        prompt, pooled = self.prompt.expand(samples, -1, -1), self.pooled.expand(samples, -1)
        return self.transformer(images, prompt, pooled, images.new_full([samples], 500)).sample


class Diffusion(AdamWTask):
    def __init__(self, build: Callable[[Workload], nn.Module], workload: Workload) -> None:
        super().__init__(workload, build(workload), 0)

    def loss(self, scores: Tensor, target: Tensor) -> Tensor:
        return F.mse_loss(scores, target)

    def batch(self, samples: int) -> Batch:
        return torch.randn(samples, *self.workload.shape), torch.randn(samples, *self.workload.shape)

    def trainer_loss(self) -> Callable[[Tensor, Tensor], Tensor]:
        return self.loss


class TransformersTask(AdamWTask):
    """A model that computes its own loss."""

    architecture: str  # the name of its class in Transformers
    classes_key = "vocab_size"  # of its configuration
    columns: tuple[str, ...] = ("input_ids", "labels")

    def __init__(self, workload: Workload) -> None:
        kind = getattr(importlib.import_module(workload.library), self.architecture)
        model = self.make_model(kind, workload.options)
        super().__init__(workload, model, getattr(model.config.get_text_config(), self.classes_key))

    def make_model(self, kind: Any, options: dict[str, Any]) -> Any:
        return kind(kind.config_class(**copy.deepcopy(options)))

    def forward(self, *batch: Tensor) -> Tensor:
        with self.casting():
            loss: Tensor = self.model(**self.trainer_batch(batch)).loss
        return loss

    def trainer_loss(self) -> None:
        return None

    def trainer_batch(self, batch: Batch) -> Any:
        return dict(zip(self.columns, batch, strict=True))

    def padded(self, column: str, samples: int, padding: int) -> tuple[Tensor, Tensor]:
        """Tokens of uniformly random lengths, padded on the right to the longest, and their mask."""
        least, most = self.workload.lengths[column]
        lengths = torch.randint(least, most + 1, [samples, 1])
        mask = torch.arange(int(lengths.max())) < lengths
        return torch.randint(1, self.model.config.vocab_size, mask.shape).where(mask, padding), mask.long()


class MaskedBert(TransformersTask):
    architecture = "BertForMaskedLM"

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
    architecture = "GPT2LMHeadModel"

    def make_model(self, kind: Any, options: dict[str, Any]) -> Any:
        model = kind.from_pretrained(options["path"], attn_implementation="sdpa")
        model.config.use_cache = False
        return model

    def blocks(self) -> list[nn.Module]:
        body = self.model.transformer
        return [Gpt2Embeddings(body), *body.h, nn.Sequential(body.ln_f, self.model.lm_head)]

    def loss(self, scores: Tensor, target: Tensor) -> Tensor:
        return super().loss(scores, F.pad(target[:, 1:], (0, 1), value=IGNORED))

    def batch(self, samples: int) -> Batch:
        ids, _ = super().batch(samples)
        return ids, ids


class Llama(TransformersTask):
    architecture = "LlamaForCausalLM"

    def batch(self, samples: int) -> Batch:
        ids, _ = super().batch(samples)
        return ids, ids.clone()


class Qwen3Moe(Llama):
    architecture = "Qwen3MoeForCausalLM"


class GptNeoX(Llama):
    architecture = "GPTNeoXForCausalLM"


class Bloom(Llama):
    architecture = "BloomForCausalLM"


class Gemma3(Llama):
    architecture = "Gemma3ForCausalLM"


class Qwen3(Llama):
    architecture = "Qwen3ForCausalLM"


class Qwen35(Llama):
    architecture = "Qwen3_5ForCausalLM"


class Mamba(Llama):
    architecture = "MambaForCausalLM"


class Mamba2(Llama):
    architecture = "Mamba2ForCausalLM"


class Lfm2(Llama):
    architecture = "Lfm2ForCausalLM"


class Llava(TransformersTask):
    """Each sample starts with the patches of one image, which have no labels."""

    architecture = "LlavaForConditionalGeneration"
    columns = ("input_ids", "pixel_values", "labels")

    def batch(self, samples: int) -> Batch:
        config, shape = self.model.config, [samples, *self.workload.shape]
        side = config.vision_config.image_size
        is_text = torch.arange(shape[1]) >= (side // config.vision_config.patch_size) ** 2
        ids = torch.randint(1, self.classes, shape).where(is_text, config.image_token_index)
        return ids, torch.randn(samples, 3, side, side), ids.where(is_text, IGNORED)


class LoraLlama(Llama):
    """PEFT's default adapters: rank 8, on queries and values. The first half of a sample has no labels."""

    columns = ("input_ids", "attention_mask", "labels")

    def __init__(self, workload: Workload) -> None:
        super().__init__(workload)
        peft = importlib.import_module("peft")
        self.model = peft.get_peft_model(self.model, peft.LoraConfig(task_type="CAUSAL_LM")).train()

    def batch(self, samples: int) -> Batch:
        ids, mask = self.padded("input_ids", samples, 0)
        answer = torch.arange(ids.shape[1]) >= mask.sum(1, keepdim=True) // 2
        return ids, mask, ids.where(answer & mask.bool(), IGNORED)


class NarrowLoraLlama(LoraLlama):
    """Its frozen weights are in bfloat16, and it runs under autocast."""

    def make_model(self, kind: Any, options: dict[str, Any]) -> Any:
        return super().make_model(kind, options).bfloat16()

    def casting(self) -> AbstractContextManager[Any]:
        return torch.autocast("cpu", torch.bfloat16)


class BertClassifier(TransformersTask):
    architecture = "BertForSequenceClassification"
    classes_key = "num_labels"
    columns = ("input_ids", "attention_mask", "labels")

    def batch(self, samples: int) -> Batch:
        return *self.padded("input_ids", samples, 0), torch.randint(self.classes, [samples])


class Vit(TransformersTask):
    architecture = "ViTForImageClassification"
    classes_key = "num_labels"
    columns = ("pixel_values", "labels")


class Segformer(Vit):
    architecture = "SegformerForImageClassification"


class MobileVit(Vit):
    architecture = "MobileViTForImageClassification"


class Deberta(TransformersTask):
    architecture = "DebertaV2ForTokenClassification"
    classes_key = "num_labels"


class Wav2Vec2(TransformersTask):
    architecture = "Wav2Vec2ForSequenceClassification"
    classes_key = "num_labels"
    columns = ("input_values", "labels")

    def batch(self, samples: int) -> Batch:
        return torch.randn(samples, *self.workload.shape), torch.randint(self.classes, [samples])


class T5(TransformersTask):
    architecture = "T5ForConditionalGeneration"
    columns = ("input_ids", "attention_mask", "labels")

    def batch(self, samples: int) -> Batch:
        return *self.padded("input_ids", samples, 0), self.padded("labels", samples, IGNORED)[0]


class Whisper(TransformersTask):
    architecture = "WhisperForConditionalGeneration"
    columns = ("input_features", "labels")

    def batch(self, samples: int) -> Batch:
        return torch.randn(samples, *self.workload.shape), self.padded("labels", samples, IGNORED)[0]


CONVERTED: dict[str, Callable[[Workload], Task]] = {
    "torchvision-resnet18": TorchvisionResNet,
    "bert": MaskedBert,
    "distilgpt2": PretrainedGpt2,
    "resnet50": TorchvisionClassifier,
    "efficientnet-b0": TorchvisionClassifier,
    "mobilenet-v3-large": TorchvisionClassifier,
    "convnext-tiny": TorchvisionClassifier,
    "swin-t": TorchvisionClassifier,
    "small-mlp": SmallMlp,
    "densenet121": TorchvisionClassifier,
    "regnet-y-800mf": TorchvisionClassifier,
    "shufflenet-v2-x1-0": TorchvisionClassifier,
    "mlp-mixer": TimmClassifier,
    "gru": partial(Tagger, RecurrentTagger),
    "lstm": partial(Tagger, RecurrentTagger),
    "transformer": partial(Tagger, transformer_tagger),
    "unet": partial(Diffusion, Denoiser),
    "sd3": partial(Diffusion, PromptedDenoiser),
    "qwen3-long": Qwen3,
    "qwen3.5": Qwen35,
    "mamba": Mamba,
    "mamba2": Mamba2,
    "lfm2": Lfm2,
    "llava": Llava,
    "gpt-neox": GptNeoX,
    "bloom": Bloom,
    "gemma3": Gemma3,
    "deberta": Deberta,
    "wav2vec2": Wav2Vec2,
    "segformer": Segformer,
    "mobilevit": MobileVit,
    "llama-lora-bf16": NarrowLoraLlama,
    "qwen3-moe": Qwen3Moe,
    "llama": Llama,
    "llama-lora": LoraLlama,
    "llama-lora-full": LoraLlama,
    "bert-classifier": BertClassifier,
    "vit": Vit,
    "t5": T5,
    "whisper": Whisper,
}


def make_task(workload: Workload) -> Task:
    torch.manual_seed(0)
    if not workload.builtin:
        return CONVERTED[workload.name](workload)
    twin = TWINS[workload.name](workload.shape, **workload.options)
    return Task(workload, twin, IMAGE_CLASSES if workload.has_images else BYTE_VALUES)


def trained_parameters(module: nn.Module) -> list[Tensor]:
    return [parameter for parameter in module.parameters() if parameter.requires_grad]
