"""The models and sizes that the speed benchmarks train. Does not import PyTorch."""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

SGD_LR, SGD_MOMENTUM = 0.001, 0.9
ADAMW_LR = 5e-5
IMAGE_CLASSES = 10  # of the builtin dataset "synthetic"
BYTE_VALUES = 256  # the classes of the builtin dataset "text"


@dataclass(frozen=True)
class Workload:
    name: str
    batch: int  # the global batch size
    shape: list[int]  # of one sample: [channels, height, width], [mel bins, frames] or [tokens]
    options: dict[str, Any] = field(default_factory=dict)  # the [model] keys, or the constructor's
    library: str = ""  # the Python module that defines a converted model
    lengths: dict[str, list[int]] = field(default_factory=dict)  # [least, most] of each padded column
    pipelined: bool = False  # whether a converted model's task has blocks for PyTorch's pipeline

    @property
    def num_batches(self) -> int:
        """That a run makes in advance and uses in turn."""
        return 10 if self.lengths else 4

    @property
    def cycle(self) -> int:
        """The number of consecutive steps whose work is always the same."""
        return self.num_batches if self.lengths else 1

    @property
    def has_pipeline(self) -> bool:
        return self.builtin or self.pipelined

    @property
    def builtin(self) -> bool:
        return not self.library

    @property
    def has_images(self) -> bool:
        return len(self.shape) == 3

    @property
    def has_convolutions(self) -> bool:
        return self.has_images and self.name not in ("mlp", "small-mlp", "swin-t", "vit", "mlp-mixer", "sd3")


def _transformers(family: str) -> str:
    return f"transformers.models.{family}.modeling_{family}"


def _encoder(layers: int, width: int, heads: int) -> dict[str, Any]:
    return {
        "num_hidden_layers": layers,
        "hidden_size": width,
        "num_attention_heads": heads,
        "intermediate_size": 4 * width,
    }


def _smollm2(layers: int) -> dict[str, Any]:
    """The shape of SmolLM2-135M, which has 30 layers."""
    return _encoder(layers, 576, 9) | {
        "intermediate_size": 1536,
        "num_key_value_heads": 3,
        "vocab_size": 49152,
        "tie_word_embeddings": True,
    }


_SMALL_MIXTURE = _encoder(3, 512, 8) | {
    "num_experts": 16,
    "num_experts_per_tok": 4,
    "moe_intermediate_size": 256,
    "vocab_size": 8000,
}

_SMALL_DECODER = _encoder(4, 512, 8) | {"vocab_size": 8000}
_LIBRARY_CLASSES = {"num_labels": 100}
_BLOOM = {"n_layer": 4, "hidden_size": 512, "n_head": 8, "vocab_size": 8000}
_GEMMA = {"num_key_value_heads": 2, "head_dim": 64, "sliding_window": 64}
_DEBERTA = {
    "vocab_size": 8000,
    "relative_attention": True,
    "pos_att_type": ["p2c", "c2p"],
    "pooler_hidden_size": 384,
}
_WAV2VEC2 = {"conv_dim": [256] * 7, "layerdrop": 0.0, "mask_time_prob": 0.0}
_UNET = {
    "block_out_channels": [64, 128, 128],
    "layers_per_block": 1,
    "down_block_types": ["DownBlock2D", "AttnDownBlock2D", "DownBlock2D"],
    "up_block_types": ["UpBlock2D", "AttnUpBlock2D", "UpBlock2D"],
}
_TODAYS_DECODER = _encoder(3, 512, 8) | {"num_key_value_heads": 4, "head_dim": 64, "vocab_size": 8000}
_LINEAR_ATTENTION = _TODAYS_DECODER | {"num_hidden_layers": 4}  # three of them, and one of full attention
_MAMBA = {"num_hidden_layers": 4, "hidden_size": 512, "vocab_size": 8000}
_MAMBA2 = _MAMBA | {"num_heads": 16, "n_groups": 1}
_SHORT_CONVOLUTIONS = _SMALL_DECODER | {"num_key_value_heads": 4, "full_attn_idxs": [2]}
_LLAVA = {
    "vision_config": _encoder(3, 384, 6)
    | {"model_type": "clip_vision_model", "image_size": 112, "patch_size": 14},
    "text_config": _encoder(3, 384, 6) | {"model_type": "llama", "vocab_size": 8000},
    "image_token_index": 0,
    "vision_feature_layer": -1,
}
_SD3 = {
    "sample_size": 32,
    "num_layers": 3,
    "num_attention_heads": 6,
    "joint_attention_dim": 384,
    "caption_projection_dim": 384,
    "pooled_projection_dim": 384,
}

# A process keeps the libraries that it has imported, so workloads that need fewer come first.
WORKLOADS = {
    workload.name: workload
    for workload in [
        Workload("lenet", 128, [1, 28, 28]),
        Workload("mlp", 128, [1, 28, 28], {"depth": 8, "width": 2048}),
        Workload("resnet18", 32, [1, 28, 28], {"width": 64}),
        Workload("gpt", 16, [128], {"layers": 6, "width": 256, "heads": 4, "length": 128, "dropout": 0.1}),
        Workload("lstm-lm", 32, [64], {"layers": 3, "width": 512, "dropout": 0.1}),
        Workload("small-mlp", 64, [1, 28, 28], {"width": 512}, "torch.nn"),
        Workload("gru", 32, [64], {"hidden_size": 256, "num_layers": 2, "bidirectional": True}, "torch.nn"),
        Workload("lstm", 32, [64], {"hidden_size": 256, "num_layers": 2, "bidirectional": True}, "torch.nn"),
        Workload("transformer", 8, [128], {"d_model": 256, "nhead": 8, "dim_feedforward": 1024}, "torch.nn"),
        Workload(
            "torchvision-resnet18",
            32,
            [3, 112, 112],
            {"num_classes": 1000},
            "torchvision.models",
            pipelined=True,
        ),
        Workload("resnet50", 8, [3, 160, 160], {}, "torchvision.models"),
        Workload("efficientnet-b0", 16, [3, 160, 160], {}, "torchvision.models"),
        Workload("mobilenet-v3-large", 32, [3, 160, 160], {}, "torchvision.models"),
        Workload("convnext-tiny", 4, [3, 160, 160], {}, "torchvision.models"),
        Workload("swin-t", 2, [3, 224, 224], {}, "torchvision.models"),
        Workload("densenet121", 4, [3, 128, 128], {}, "torchvision.models"),
        Workload("regnet-y-800mf", 8, [3, 160, 160], {}, "torchvision.models"),
        Workload("shufflenet-v2-x1-0", 16, [3, 160, 160], {}, "torchvision.models"),
        Workload("mlp-mixer", 4, [3, 224, 224], {"model_name": "mixer_s16_224"}, "timm"),
        Workload("bert", 16, [128], _encoder(4, 256, 4), _transformers("bert"), pipelined=True),
        Workload(
            "distilgpt2", 8, [128], {"path": "distilbert/distilgpt2"}, _transformers("gpt2"), pipelined=True
        ),
        Workload("llama", 2, [256], _smollm2(4), _transformers("llama")),
        Workload("llama-lora", 4, [160], _smollm2(10), _transformers("llama"), {"input_ids": [40, 160]}),
        Workload("llama-lora-full", 4, [160], _smollm2(30), _transformers("llama"), {"input_ids": [40, 160]}),
        Workload("llama-lora-bf16", 2, [48], _smollm2(4), _transformers("llama"), {"input_ids": [24, 48]}),
        Workload("qwen3-moe", 4, [128], _SMALL_MIXTURE, _transformers("qwen3_moe")),
        Workload(
            "bert-classifier", 16, [96], _encoder(6, 384, 12), _transformers("bert"), {"input_ids": [24, 96]}
        ),
        # ViT-Tiny/16, T5-small, and Whisper-tiny on five seconds of audio
        Workload("vit", 8, [3, 224, 224], _encoder(12, 192, 3) | {"num_labels": 1000}, _transformers("vit")),
        Workload(
            "t5",
            4,
            [96],
            {"decoder_start_token_id": 0},
            _transformers("t5"),
            {"input_ids": [24, 96], "labels": [8, 32]},
        ),
        Workload(
            "whisper",
            4,
            [80, 500],
            {"max_source_positions": 250},
            _transformers("whisper"),
            {"labels": [8, 32]},
        ),
        Workload("gpt-neox", 4, [128], _SMALL_DECODER, _transformers("gpt_neox")),
        Workload("bloom", 4, [128], _BLOOM, _transformers("bloom")),
        Workload("gemma3", 4, [128], _SMALL_DECODER | _GEMMA, _transformers("gemma3")),
        Workload("deberta", 8, [128], _encoder(4, 384, 6) | _DEBERTA, _transformers("deberta_v2")),
        Workload("wav2vec2", 2, [16000], _encoder(4, 384, 6) | _WAV2VEC2, _transformers("wav2vec2")),
        Workload("segformer", 4, [3, 224, 224], _LIBRARY_CLASSES, _transformers("segformer")),
        Workload("mobilevit", 4, [3, 128, 128], _LIBRARY_CLASSES, _transformers("mobilevit")),
        Workload("qwen3-long", 1, [1024], _TODAYS_DECODER, _transformers("qwen3")),
        Workload("qwen3.5", 2, [256], _LINEAR_ATTENTION, _transformers("qwen3_5")),
        Workload("mamba", 2, [128], _MAMBA, _transformers("mamba")),
        Workload("mamba2", 2, [256], _MAMBA2, _transformers("mamba2")),
        Workload("lfm2", 4, [128], _SHORT_CONVOLUTIONS, _transformers("lfm2")),
        Workload("llava", 4, [128], _LLAVA, _transformers("llava")),
        Workload("sd3", 2, [16, 32, 32], _SD3, "diffusers.models.transformers.transformer_sd3"),
        Workload("unet", 4, [3, 32, 32], _UNET, "diffusers.models.unets.unet_2d"),
    ]
}
# One float32 workload of each architecture.
SWEEP = [
    name
    for name, each in WORKLOADS.items()
    if not each.builtin and not each.pipelined and name not in ("llama-lora-full", "llama-lora-bf16")
]


def two_stage_settings(microbatches: int) -> list[str]:
    return ["parallel.stages=2", "parallel.schedule=1f1b", f"parallel.microbatches={microbatches}"]


def write_run_config(workload: Workload, folder: Path) -> Path:
    """Writes a builtin workload's run.toml, without a [parallel] table, and its data."""
    if workload.has_images:
        data = {"name": "synthetic", "samples": 1 << 16, "test_samples": 8, "classes": IMAGE_CLASSES}
        data |= dict(zip(["channels", "height", "width"], workload.shape, strict=True))
    else:
        text = folder / "text.txt"
        text.write_text(" ".join(str(i * i) for i in range(50_000)))
        data = {"name": "text", "path": str(text.absolute()), "length": workload.shape[0], "test_share": 1e-3}
    tables: dict[str, dict[str, Any]] = {
        "model": {"name": workload.name} | workload.options,
        "data": data,
        "train": {"batch": workload.batch, "lr": SGD_LR, "momentum": SGD_MOMENTUM},
    }
    path = folder / "run.toml"
    with path.open("w") as file:
        for name, table in tables.items():
            file.write(f"[{name}]\n")
            file.writelines(f"{key} = {json.dumps(value)}\n" for key, value in table.items())
    return path
