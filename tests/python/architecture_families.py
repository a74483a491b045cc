"""Tiny versions of popular architectures, by family, for architecture_sweep.py.

Needs requirements/full.txt. Batches draw from PyTorch's generator, which the sweep seeds.
"""

import copy
from functools import partial

import architectures
import diffusers
import peft
import timm
import torch
import transformers
from architectures import CLASSES, IGNORED, TRANSFORMER, VOCABULARY, Case, images, text, translations
from torch import nn
from torch.nn import functional as F
from torchvision.models import detection
from torchvision.models.detection.anchor_utils import AnchorGenerator, DefaultBoxGenerator

if not hasattr(torch.jit, "script"):  # PyTorch Geometric still decorates functions with it
    torch.jit.script = lambda function: function
import torch_geometric

SPECIAL_TOKENS = {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
ENCODER = TRANSFORMER | SPECIAL_TOKENS
DECODER = ENCODER | {"num_key_value_heads": 1, "head_dim": 8}
EXPERTS = DECODER | {"num_local_experts": 4, "num_experts_per_tok": 2}
ENCODER_DECODER = {"d_model": 16} | {
    f"{half}_{key}": value
    for half in ("encoder", "decoder")
    for key, value in {"layers": 2, "attention_heads": 2, "ffn_dim": 32}.items()
}
TRANSLATOR = ENCODER_DECODER | SPECIAL_TOKENS | {"vocab_size": VOCABULARY, "decoder_start_token_id": 1}
VIT = TRANSFORMER | {"image_size": 32, "patch_size": 4}
TOWER = VIT | {"image_size": 8}  # four patches
IMAGE_TOKEN = VOCABULARY
CHAT = DECODER | {"vocab_size": VOCABULARY + 1}


def without_dropout(config):
    for key, value in vars(config).items():
        if isinstance(value, transformers.PreTrainedConfig):
            without_dropout(value)
        elif "drop" in key and isinstance(value, float):
            setattr(config, key, 0.0)
    return config


def transformer(name, batch, sizes=(), **options):
    def build():
        kind, settings = getattr(transformers, name), copy.deepcopy(dict(sizes) | options)
        return Case(kind(without_dropout(kind.config_class(**settings))), None, batch)

    return build


def with_adapter(base, config):
    def build():
        case = base()
        return Case(peft.get_peft_model(case.model, config), None, case.batch)

    return build


def labelled_text(samples, length, seed):
    return text(samples, length, seed) | {"labels": torch.randint(2, (samples,))}


def labelled_images(samples, length, seed):
    return dict(zip(("pixel_values", "labels"), images(samples, length, seed), strict=True))


def labelled_pixels(samples, length, seed):
    return labelled_images(samples, length, seed) | {"labels": torch.randint(2, (samples, 32, 32))}


def waveforms(samples, length, seed):
    return {"input_values": torch.randn(samples, 16 * length), "labels": text(samples, 4, seed)["labels"]}


def spectrograms(samples, length, seed):
    return {"input_features": torch.randn(samples, 8, 24), "labels": text(samples, length, seed)["labels"]}


def sounds(samples, length, seed):
    return {"input_values": torch.randn(samples, 24, 16), "labels": torch.randint(2, (samples,))}


def image_text_pairs(samples, length, seed):
    tokens = text(samples, length, seed)["input_ids"]
    return {"input_ids": tokens, "pixel_values": torch.randn(samples, 3, 8, 8), "return_loss": True}


def prompts(samples, length, seed, image=(3, 8, 8), token_types=None):
    """Text after four image tokens. `token_types` names an input that marks these."""
    prefix = {"input_ids": IMAGE_TOKEN, "attention_mask": 1, "labels": IGNORED}
    batch = {key: F.pad(rows, (4, 0), value=prefix[key]) for key, rows in text(samples, length, seed).items()}
    if token_types:
        batch[token_types] = (batch["input_ids"] == IMAGE_TOKEN).long()
    return batch | {"pixel_values": torch.randn(samples, *image)}


def prefixed_prompts(samples, length, seed):
    batch = prompts(samples, length, seed)
    return batch | {"token_type_ids": (batch["labels"] != IGNORED).long()}


def packed_prompts(samples, length, seed):
    batch = prompts(samples, length, seed, (16, 24), "mm_token_type_ids")
    grids = torch.tensor([(1, 2, 8) if index % 2 else (1, 4, 4) for index in range(samples)])
    return batch | {"pixel_values": batch["pixel_values"].flatten(0, 1), "image_grid_thw": grids}


def annotated_images(samples, length, seed):
    labels = [
        {"class_labels": torch.randint(2, (count,)), "boxes": torch.empty(count, 4).uniform_(0.3, 0.5)}
        for count in torch.randint(1, 4, (samples,)).tolist()
    ]
    return labelled_images(samples, length, seed) | {"labels": labels}


def unequal_images(samples, length, seed):
    pictures = [torch.rand(3, 32, 32 - 2 * index) for index in range(samples)]
    targets = []
    for index, picture in enumerate(pictures):
        corners = 6 * torch.rand(1 + index % 2, 2)
        targets.append(
            {
                "boxes": torch.cat([corners, corners + 14], 1),
                "labels": torch.ones(len(corners), dtype=torch.int64),
                "masks": picture[: len(corners)].round().byte(),
            }
        )
    return {"images": pictures, "targets": targets}, torch.zeros(samples)


def detector(make):
    layers = [nn.Sequential(nn.Conv2d(inputs, 32, 3, 2, 1), nn.GELU()) for inputs in (3, 32)]
    backbone = nn.Sequential(*layers)
    backbone.out_channels = [32] if make.func is detection.ssd.SSD else 32
    return Case(make(backbone), lambda losses, _: sum(losses.values()), unequal_images)


def fcos():
    """Its heads use GELU. Rounding can flip a ReLU's input near zero, and so change the update by 2e-3."""
    anchors = AnchorGenerator(((4,),), ((1.0,),))
    case = detector(
        partial(detection.FCOS, num_classes=2, min_size=32, max_size=32, anchor_generator=anchors)
    )
    for name, module in list(case.model.named_modules()):
        if isinstance(module, nn.ReLU):
            case.model.set_submodule(name, nn.GELU())
    return case


def ssd():
    anchors = DefaultBoxGenerator([[2]])
    return detector(partial(detection.ssd.SSD, anchor_generator=anchors, size=(32, 32), num_classes=2))


def mask_rcnn():
    """It has so few anchors and proposals that its random samplers take all of them."""
    return detector(
        partial(
            detection.MaskRCNN,
            min_size=32,
            max_size=32,
            rpn_anchor_generator=AnchorGenerator(((16,),), ((1.0,),)),
            rpn_post_nms_top_n_train=4,
            box_head=detection.faster_rcnn.TwoMLPHead(32 * 7 * 7, 16),
            box_predictor=detection.faster_rcnn.FastRCNNPredictor(16, 2),
            mask_head=detection.mask_rcnn.MaskRCNNHeads(32, (2, 2), 1),
            mask_predictor=detection.mask_rcnn.MaskRCNNPredictor(2, 2, 2),
        )
    )


def timm_model(name, **options):
    return lambda: Case(timm.create_model(name, num_classes=CLASSES, **options), F.cross_entropy, images)


def denoiser(model, conditions):
    """After the latents, the model takes `conditions` integers per sample: the time step, then a class."""

    def batch(samples, length, seed):
        latents, noise = torch.randn(2, samples, 4, 8, 8)
        return (latents, *torch.randint(CLASSES, (conditions, samples))), noise

    return Case(model, lambda output, noise: F.mse_loss(output.sample, noise), batch)


def dit():
    model = diffusers.DiTTransformer2DModel(2, 8, num_layers=2, sample_size=8, num_embeds_ada_norm=CLASSES)
    for block in model.transformer_blocks:
        block.norm1.emb.class_embedder.dropout_prob = 0
    return denoiser(model, 2)


def ddpm():
    model = diffusers.UNet2DModel(
        in_channels=4,
        out_channels=4,
        down_block_types=("DownBlock2D", "AttnDownBlock2D"),
        up_block_types=("UpBlock2D", "UpBlock2D"),
        block_out_channels=(8, 8),
        layers_per_block=1,
        norm_num_groups=2,
    )
    return denoiser(model, 1)


def graph_network(name, **options):
    def batch(samples, length, seed):
        count = samples * length
        edges = torch_geometric.utils.erdos_renyi_graph(count, 0.1)
        return (torch.randn(count, 6), edges), torch.randint(CLASSES, (count,))

    kind = getattr(torch_geometric.nn, name)
    return lambda: Case(kind(6, 16, 3, CLASSES, **options), F.cross_entropy, batch)


class Residual(nn.Module):
    """Three blocks, and a function of them and the input that precedes the head."""

    def __init__(self, function):
        super().__init__()
        self.function, self.head = function, nn.Linear(8, CLASSES)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.Linear(8, 32), nn.GELU(), nn.Linear(32, 8)) for _ in range(3)
        )

    def forward(self, x):
        return self.head(self.function(self.blocks, x))


def in_sequence(blocks, x):
    for block in blocks:
        x = x + block(x)
    return x


def scaled_by_item(blocks, x):
    largest = x.abs().max().item()
    return in_sequence(blocks, x / largest if largest > 1 else x)


def routed_by_mask(blocks, x):
    choices, result = x[:, : len(blocks)].argmax(1), torch.zeros_like(x)
    for index, block in enumerate(blocks):
        result[choices == index] = block(x[choices == index])
    return result


def contrastive_loss(features, labels):
    return F.cross_entropy(features[:, :5] @ features[:, 5:].T, torch.arange(len(labels)))


def idiom(function, loss=F.cross_entropy):
    def batch(samples, length, seed):
        return torch.randn(samples * length, 8), torch.randint(CLASSES, (samples * length,))

    return lambda: Case(Residual(function), loss, batch)


qwen3 = transformer("Qwen3ForCausalLM", text, DECODER)
bart = transformer("BartForConditionalGeneration", translations, TRANSLATOR)

FAMILIES = {
    "Causal language models": {
        "gpt2": architectures.gpt2,
        "llama": architectures.llama,
        "qwen3": qwen3,
        "gemma3": transformer(
            "Gemma3ForCausalLM",
            text,
            DECODER,
            sliding_window=4,
            layer_types=["sliding_attention", "full_attention"],
        ),
        "falcon": transformer("FalconForCausalLM", text, ENCODER),
    },
    "Mixtures of experts": {
        "mixtral": transformer("MixtralForCausalLM", text, EXPERTS),
        "mixtral_router_loss": transformer("MixtralForCausalLM", text, EXPERTS, output_router_logits=True),
        "qwen3_moe": transformer("Qwen3MoeForCausalLM", text, EXPERTS, moe_intermediate_size=16),
    },
    "State-space models": {
        "mamba2": transformer(
            "Mamba2ForCausalLM", text, DECODER, num_heads=4, n_groups=1, state_size=4, chunk_size=8
        ),
    },
    "Text encoders": {
        "roberta": transformer("RobertaForSequenceClassification", labelled_text, ENCODER),
        "albert": transformer("AlbertForMaskedLM", text, ENCODER, embedding_size=8),
    },
    "Sequence to sequence": {"bart": bart, "t5": architectures.t5},
    "Audio": {
        "wav2vec2_ctc": transformer(
            "Wav2Vec2ForCTC",
            waveforms,
            ENCODER,
            conv_dim=(8, 8),
            conv_kernel=(4, 4),
            conv_stride=(4, 2),
            num_conv_pos_embeddings=4,
            num_conv_pos_embedding_groups=2,
            mask_time_prob=0.0,
        ),
        "whisper": transformer(
            "WhisperForConditionalGeneration",
            spectrograms,
            TRANSLATOR,
            num_mel_bins=8,
            max_source_positions=12,
        ),
        "ast": transformer("ASTForAudioClassification", sounds, VIT, max_length=24, num_mel_bins=16),
    },
    "Vision": {
        "dinov2": transformer("Dinov2ForImageClassification", labelled_images, VIT, num_labels=CLASSES),
        "segformer": transformer(
            "SegformerForSemanticSegmentation",
            labelled_pixels,
            num_encoder_blocks=2,
            depths=[1, 1],
            sr_ratios=[2, 1],
            hidden_sizes=[8, 16],
            num_attention_heads=[1, 2],
            decoder_hidden_size=8,
        ),
        "nfnet": timm_model("test_nfnet"),
        "unet": architectures.unet,
    },
    "Detectors": {
        "yolos": transformer(
            "YolosForObjectDetection", annotated_images, VIT, image_size=[32, 32], num_detection_tokens=5
        ),
        "mask_rcnn": mask_rcnn,
        "fcos": fcos,
        "ssd": ssd,
    },
    "Vision-language models": {
        "siglip": transformer("SiglipModel", image_text_pairs, text_config=ENCODER, vision_config=TOWER),
        "paligemma": transformer(
            "PaliGemmaForConditionalGeneration",
            prefixed_prompts,
            text_config=CHAT,
            vision_config=TOWER | {"vision_use_head": False},
            image_token_index=IMAGE_TOKEN,
            projection_dim=16,
            hidden_size=16,
        ),
        "qwen2_vl": transformer(
            "Qwen2VLForConditionalGeneration",
            packed_prompts,
            text_config=CHAT | {"rope_parameters": {"rope_type": "default", "mrope_section": [2, 1, 1]}},
            vision_config={"depth": 2, "embed_dim": 8, "hidden_size": 16, "num_heads": 1, "patch_size": 2},
            image_token_id=IMAGE_TOKEN,
        ),
    },
    "Diffusion": {"dit": dit, "ddpm": ddpm},
    "PEFT": {
        "bart_lora": with_adapter(bart, peft.LoraConfig(task_type="SEQ_2_SEQ_LM", r=2)),
        "qwen3_dora": with_adapter(qwen3, peft.LoraConfig(task_type="CAUSAL_LM", r=2, use_dora=True)),
        "qwen3_prefix_tuning": with_adapter(
            qwen3, peft.PrefixTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=3)
        ),
    },
    "Graph networks": {"gat": graph_network("GAT", heads=2), "graphsage": graph_network("GraphSAGE")},
    "Hand-written idioms": {
        "branch_on_item": idiom(scaled_by_item),
        "experts_by_mask": idiom(routed_by_mask),
        "contrastive_loss": idiom(in_sequence, contrastive_loss),
    },
}
