"""Scenarios of gpu_scripts.py: a step's results, kernels, waits, copies and memory."""

import contextlib
import copy

import torch
from architectures import VOCABULARY
from gpu_comparing import (
    FLASH,
    ONE_WORKER,
    QUICK,
    QUIET,
    SLOW,
    adapted,
    assert_costs_no_more,
    classes,
    classifier,
    compare,
    language,
    language_model,
    scenario,
    train,
)
from simulated_gpus import GPUS, take_counts
from torch import nn
from torch.testing import assert_close

import millrace
from millrace._convert.module import stand_ins


@scenario(QUICK)
def readme_loop():
    model, loss_on = language_model("GPT2", vocab_size=1000), language()
    found, expected, plan = compare(model, loss_on, inputs="cpu")
    assert_costs_no_more(found, expected, plan)
    assert (plan.stages, plan.microbatches) == (3, 1)  # more would only add launches


@scenario(QUICK)
def unread_outputs_keep_their_values():
    class WithLogits(nn.Sequential):
        def forward(self, x):
            logits = super().forward(x)
            return logits.square().mean(), logits

    plain, x = WithLogits(*classifier()), torch.randn(8, 16)
    model = millrace.parallelize(copy.deepcopy(plain), devices="all", **QUIET)
    for _ in range(2):  # the second call knows that the logits get a gradient
        results = [side(x) for side in (model, plain)]
        for loss, logits in results:
            (loss + logits[0].sum()).backward()
        assert_close(*results)
    millrace.release(model)
    assert_close(*([each.grad for each in side.parameters()] for side in (model, plain)))


@scenario(QUICK)
def own_loss_under_autocast():
    """Logits return to the CPU in float32. On a GPU, cross_entropy would round their log-softmax again."""
    found = []

    def loss_on(device):
        if device == "cuda":
            return lambda model: classes(device)(lambda rows: model(rows).float())
        return lambda model: found.append(classes(device)(model)) or found[-1]

    compare(classifier(), loss_on, inputs="cpu", autocast=True)
    assert {each.dtype for each in found} == {torch.float32}


@scenario(QUICK)
def running_statistics_stay_on_their_gpus():
    plain = classifier(nn.BatchNorm1d(16), nn.BatchNorm1d(16))
    found, expected, _ = compare(model := copy.deepcopy(plain), classes, inputs="cpu", plain=plain)
    assert found["host_waits"] <= expected["host_waits"], found
    assert_close(dict(model.named_buffers()), dict(plain.named_buffers()), check_device=False)


@scenario(QUICK)
def mask_of_ones_keeps_flash_attention():
    found, expected, plan = compare(language_model(use_cache=False), language(masked=True), autocast=True)
    assert_costs_no_more(found, expected, plan)
    assert found[FLASH] == expected[FLASH] == 2


@scenario(QUICK)
def flash_attention_gets_grouped_heads_without_copies():
    found, expected, _ = compare(language_model(num_key_value_heads=1), language(), autocast=True)
    assert found["grouped_attention"] == expected["grouped_attention"] == 2


@scenario(SLOW)
def mask_of_ones_in_an_encoder():
    model = language_model("Bert", hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    found, expected, _ = compare(model, language(masked=True), autocast=True)
    assert found[FLASH] == expected[FLASH] == 2


@scenario(SLOW)
def mask_of_ones_under_trainer():
    model, tokens = language_model().cuda(), torch.randint(3, VOCABULARY, (4, 16)).cuda()
    batch = {"input_ids": tokens, "labels": tokens, "attention_mask": torch.ones_like(tokens)}
    options = {"train": {"precision": "bf16"}, "parallel": {"workers": 1, "microbatches": 1}}
    with millrace.Trainer(model, torch.optim.SGD(model.parameters()), **options, **QUIET) as trainer:
        trainer.step(batch)
        take_counts()
        trainer.step(batch)
        assert take_counts()[FLASH] == 2


@scenario(QUICK)
def nf4():
    model = adapted(language_model(hidden_size=128, intermediate_size=256, use_cache=False))
    plain = millrace.parallelize(copy.deepcopy(model), quantize="nf4", **QUIET)
    millrace.release(plain)
    millrace.dequantize(plain)
    found, expected, plan = compare(model, language(), plain=plain, devices="all", quantize="nf4")
    assert_costs_no_more(found, expected, plan, operators=1.6)
    assert found["uploads"] <= expected["uploads"] + 2, found


@scenario(QUICK)
def codes_stay_on_their_gpu_during_the_checks():
    model = nn.Linear(256, 256, bias=False).requires_grad_(False)
    millrace.release(millrace.parallelize(model, quantize="nf4", **QUIET))
    expected, weight = model.weight.clone(), model.cuda().weight
    take_counts()
    stand_in = stand_ins.on_host(weight)
    assert stand_in.is_cpu and take_counts()["bytes_to_host"] == 0
    with stand_ins.loading([stand_in]):
        assert_close(torch.eye(256) @ stand_in.t(), expected.t())


@scenario(QUICK)
def streaming_uses_pinned_memory():
    model = adapted(language_model(num_hidden_layers=8, hidden_size=128, vocab_size=1500, use_cache=False))
    options = {"devices": GPUS[:1], "parallel": {"memory_bytes": 3.8e6}}
    millrace.parallelize(model, **options, **QUIET)
    counts = train(model, language(shape=(2, 4))("cpu")).counts
    plan = str(millrace.explain(model))
    assert "streamed" in plan and "again for" not in plan, plan
    assert counts["bytes_to_device"] > 1e6 and counts["pageable_bytes"] < 1000, counts
    assert model.get_output_embeddings().weight.is_cuda, plan  # where TRL computes its loss
    millrace.release(model)


PACKED = {"hidden_size": 64, "vocab_size": 1 << 17}  # enough weights for a GPU to skip rows


class OnlyLoss(nn.Module):
    """A GPU computes the rows of all outputs, also of unread logits."""

    def __init__(self, model):
        super().__init__()
        self.model = model

    def forward(self, **batch):
        return self.model(**batch, use_cache=False).loss


def padded(device):
    """A third of the rows are padding, and all samples begin alike."""
    tokens = torch.randint(3, VOCABULARY, (4, 12), generator=torch.Generator().manual_seed(0))
    tokens[:, :3] = tokens[0, :3].clone()
    mask = torch.arange(12) < torch.tensor([[12], [9], [6], [5]])
    batch = {"input_ids": tokens, "attention_mask": mask.long(), "labels": tokens.where(mask, -100)}
    return lambda model: model(**{name: each.to(device) for name, each in batch.items()})


def skips_rows(inputs):
    found, expected, _ = compare(OnlyLoss(language_model(**PACKED)), padded, inputs, devices=GPUS[:1])
    assert found["product_flops"] < 0.6 * expected["product_flops"], (found, expected)
    assert found["host_waits"] <= expected["host_waits"] + (inputs == "cuda"), (found, expected)
    assert found["masked_attention"] == 2, found


@scenario(QUICK)
def rows_are_skipped():
    skips_rows("cuda")


@scenario(SLOW)
def rows_of_a_batch_on_the_host_need_no_wait():
    skips_rows("cpu")


@scenario(SLOW)
def packed_rows_keep_fused_dropout():
    model = language_model("GPT2", **PACKED | {"hidden_size": 128})
    for module in model.modules():
        if isinstance(module, nn.Dropout):
            module.p = 0.1
    found = train(millrace.parallelize(OnlyLoss(model), **QUIET, devices=GPUS[:1]), padded("cuda"))
    assert found.losses.isfinite().all() and found.counts["aten::index_select"], found
    assert found.counts["aten::_fused_dropout"] == 5, found


def experts():
    return language_model("Mixtral", num_key_value_heads=2, num_local_experts=4, use_cache=False)


@scenario(SLOW)
def experts_in_deterministic_mode():
    torch.use_deterministic_algorithms(True)
    plan = compare(experts(), language(), devices="all", parallel={"microbatches": 2})[2]
    assert plan.native_share == 1 and plan.microbatches == 2, plan


@scenario(SLOW, SIMULATED_GPU_MIB="512")
def checkpoints_keep_activations_until_memory_runs_out():
    from test_parallelize_spare_memory import Checkpointed

    def step(module, optimizer, fills=False):
        def fill(gradient):
            with contextlib.suppress(torch.OutOfMemoryError):
                while fills:
                    filling.append(torch.empty_like(gradient))

        take_counts()
        output, filling = module(x), []
        output.register_hook(fill)
        output.square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        return take_counts()["aten::sin"]

    x = torch.randn(1 << 15, 8, dtype=torch.float64, device="cuda")
    plain = Checkpointed(blocks=12).cuda()
    model = millrace.parallelize(copy.deepcopy(plain), **QUIET, **ONE_WORKER)
    ours, theirs = (torch.optim.SGD(each.parameters(), 0.1) for each in (model, plain))
    passes = [step(model, ours, fills=index == 4) for index in range(6)]
    for _ in range(6):
        step(plain, theirs)
    assert passes[3] < passes[5] < passes[4], passes
    assert_close(list(model.parameters()), list(plain.parameters()))
