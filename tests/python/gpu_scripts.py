"""Users' scripts on simulated GPUs, against the same script without the line on one of them."""

import contextlib
import copy
import os
import sys
import warnings
from collections import Counter
from typing import NamedTuple

import pytest
import simulated_gpus
import torch
from architectures import VOCABULARY
from hosting import fleet_of
from simulated_gpus import GPUS, take_counts
from torch import nn
from torch.nn import functional as F
from torch.testing import assert_close

import millrace
from millrace import _native
from millrace._convert.module import stand_ins

QUICK, SLOW, VARIABLES = [], [], {}
QUIET = {"verbose": False}
ONE_WORKER = {"parallel": {"workers": 1}}
WORKER = {"hosts": ["localhost"] * 2}
FLASH = "aten::_scaled_dot_product_flash_attention"


def scenario(group, **variables):
    """A scenario with variables for the simulator needs an interpreter of its own."""

    def add(function):
        group.append(function.__name__)
        VARIABLES[function.__name__] = variables
        return function

    return add


def failures(names):
    return simulated_gpus.failures(__name__, names)


class Steps(NamedTuple):
    losses: torch.Tensor
    counts: dict  # of the last step


def train(model, loss_of, autocast=False, steps=3):
    """Adam's large epsilon keeps it from amplifying rounding."""
    trained = [each for each in model.parameters() if each.requires_grad]
    optimizer, losses = torch.optim.AdamW(trained, 1e-2, eps=1e-3, fused=True), []
    for _ in range(steps):
        take_counts()
        with torch.autocast("cuda", torch.bfloat16, enabled=autocast):
            loss = loss_of(model)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return Steps(torch.tensor(losses), take_counts())


def compare(model, loss_on, inputs="cuda", autocast=False, plain=None, **options):
    """Returns the counts with and without the line, and the explanation. `loss_on` takes a device."""
    expected = train((plain or copy.deepcopy(model)).cuda(), loss_on("cuda"), autocast)
    millrace.parallelize(model, **QUIET, **options or {"devices": "all"})
    found, plan = train(model, loss_on(inputs), autocast), millrace.explain(model)
    millrace.release(model)
    assert_close(found.losses, expected.losses, rtol=2e-3 if autocast else 1e-5, atol=0)
    return found.counts, expected.counts, plan


def assert_costs_no_more(found, expected, plan, operators=1.1):
    assert plan.native_share == 1 and not plan.fallbacks, plan
    assert found["host_waits"] <= expected["host_waits"], (found, expected)
    assert found["bytes_to_host"] < 1000, found
    assert found["operator_calls"] <= operators * plan.microbatches * expected["operator_calls"], (
        found,
        expected,
    )


def language_model(kind="Llama", **sizes):
    import transformers

    sizes = {"hidden_size": 32, "num_attention_heads": 2, "num_hidden_layers": 2, "pad_token_id": 0} | sizes
    sizes |= {"bos_token_id": 1, "eos_token_id": 1, "vocab_size": sizes.get("vocab_size", VOCABULARY)}
    if kind == "GPT2":
        sizes |= dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
    else:
        sizes = {"intermediate_size": 64} | sizes
    config = getattr(transformers, f"{kind}Config")(**sizes)
    auto = transformers.AutoModelForMaskedLM if kind == "Bert" else transformers.AutoModelForCausalLM
    return auto.from_config(config).train()


def adapted(model):
    import peft

    return peft.get_peft_model(model, peft.LoraConfig(target_modules=["q_proj", "v_proj"]))


def language(masked=False, shape=(4, 16), **options):
    tokens = torch.randint(3, VOCABULARY, shape)

    def loss_of(model, device):
        batch = tokens.to(device)
        mask = {"attention_mask": torch.ones_like(batch)} if masked else {}
        return model(input_ids=batch, labels=batch, **mask, **options).loss

    return lambda device: lambda model: loss_of(model, device)


def classifier(*middle):
    blocks = [nn.Sequential(nn.Linear(16, 16), nn.Tanh()) for _ in range(4)]
    return nn.Sequential(*blocks[:2], *middle, *blocks[2:], nn.Linear(16, 200))


ROWS = torch.randn(8, 16, generator=torch.Generator().manual_seed(0))


def classes(device):
    return lambda model: F.cross_entropy(model(ROWS.to(device)), torch.arange(8, device=device))


class Scales(nn.Module):
    """Computes something else where `is_gpu` holds."""

    def __init__(self, is_gpu):
        super().__init__()
        self.is_gpu, self.linear = is_gpu, nn.Linear(16, 16)

    def forward(self, x):
        return self.linear(x * 4 if self.is_gpu(x) else x)


DEVICE_READS = [
    lambda x: x.is_cuda,
    lambda x: not x.is_cpu,
    lambda x: x.device.type == "cuda",
    lambda x: x.get_device() >= 0,
    lambda x: x.type() == "torch.cuda.FloatTensor",
    lambda x: torch.cuda.get_device_capability(x.device) == (8, 6),
]


@scenario(QUICK)
def branches_for_a_gpu():
    assert compare(classifier(*map(Scales, DEVICE_READS)), classes, inputs="cpu")[2].native_share == 1
    model = classifier(Scales(DEVICE_READS[0])).cuda()
    assert compare(model, classes, **ONE_WORKER)[2].native_share == 1


@scenario(QUICK)
def branch_for_a_gpu_under_trainer():
    batch = torch.randn(8, 16), torch.arange(8)
    model = classifier(Scales(DEVICE_READS[0]))
    expected = F.cross_entropy(copy.deepcopy(model).cuda()(batch[0].cuda()).cpu(), batch[1]).item()
    options = {"loss": F.cross_entropy, "train": {"device": "cuda", "fallback": "error"}}
    with millrace.Trainer(
        model, torch.optim.SGD(model.parameters()), **options, **ONE_WORKER, **QUIET
    ) as trainer:
        assert trainer.step(batch) == pytest.approx(expected, rel=1e-5)


@scenario(QUICK)
def hidden_branch_is_found_on_the_gpus():
    """No attribute of a tensor is read. The second model draws random numbers too."""
    for more in ([], [nn.Dropout(1e-9)]):
        model = classifier(Scales(lambda x: isinstance(x, torch.cuda.FloatTensor)), *more)
        assert "on the model's device" in str(compare(model, classes)[2])


@scenario(QUICK)
def dropout_is_compared_on_the_gpus():
    model = language_model(attention_dropout=0.1)
    model.model.norm = nn.Sequential(nn.Dropout(0.1), model.model.norm)
    train(
        millrace.parallelize(model, devices="all", train={"fallback": "error"}, **QUIET),
        language()("cpu"),
        steps=1,
    )
    millrace.release(model)


@scenario(QUICK)
def kernel_for_a_gpu_is_replaced_with_a_note():
    schema = "(Tensor x) -> Tensor"
    kernel = torch.library.custom_op(
        "gpu_scripts::copy", torch.clone, mutates_args=(), device_types="cuda", schema=schema
    )
    kernel.register_fake(torch.empty_like)
    kernel.register_autograd(lambda _, gradient: gradient)

    class Fused(nn.Module):
        def forward(self, x):
            return kernel(x) if x.is_cuda else x

    plan = compare(classifier(Fused()), classes)[2]
    assert plan.native_share == 1 and "run its code for cpu" in str(plan), plan


@scenario(QUICK)
def cudnn_flags_in_a_model():
    class Flagged(nn.Linear):
        def forward(self, x):
            with torch.backends.cudnn.flags(enabled=False):
                return super().forward(x)

    assert compare(classifier(Flagged(16, 16)).cuda(), classes, **ONE_WORKER)[2].native_share == 1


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


class CountedKernel:
    """Stands for one of TRL's Triton kernels, with its plain form."""

    def __init__(self, plain):
        self.plain, self.launches = plain, 0

    def __getitem__(self, grid):
        def launch(tile, *args, enable_fp_fusion, **options):
            assert tile.is_cuda and grid[0] == len(tile) and tile.stride(1) == 1
            self.launches += 1
            self.plain(tile, *args, **options)

        return launch


def under_trl(sizes=None, **options):
    """Returns the last step's counts with and without the line, and the explanation."""
    import datasets
    import transformers
    import trl
    from autocasting import sentences, tokenizer

    class Counting(transformers.TrainerCallback):
        def on_step_end(self, *_, **__):
            steps.append(take_counts() + Counter(launches=sum(each.launches for each in kernels)))
            for each in kernels:
                each.launches = 0

    def fine_tune(model):
        settings = {"max_steps": 3, "learning_rate": 1e-2, "adam_epsilon": 1e-3, "logging_steps": 1}
        arguments = trl.SFTConfig("out", **settings, report_to=[], save_strategy="no", disable_tqdm=True)
        if "hf_device_map" not in vars(model):
            arguments._n_gpu = 1
        trainer = trl.SFTTrainer(
            model, arguments, train_dataset=data, processing_class=tokenizer(), callbacks=[Counting()]
        )
        trainer.train()
        return torch.tensor([each["loss"] for each in trainer.state.log_history if "loss" in each]), steps[-1]

    data = datasets.Dataset.from_dict({"text": sentences()})
    assert trl.SFTTrainer  # imports its kernels
    library, steps = sys.modules["trl.kernels.chunked_logprob"], []
    kernels = CountedKernel(library._forward_tile), CountedKernel(library._backward_tile)
    library._forward_kernel, library._backward_kernel = kernels
    plain = adapted(language_model(num_hidden_layers=3, **sizes or {}))
    model = millrace.parallelize(copy.deepcopy(plain), **QUIET, **options)
    (ours, found), (theirs, expected) = fine_tune(model), fine_tune(plain)
    plan = millrace.explain(model)
    millrace.release(model)
    assert_close(ours, theirs, rtol=2e-3, atol=0)
    assert plan.native_share == 1 and not plan.fallbacks, plan
    assert found["launches"] == 2 * plan.microbatches, found  # nothing is recomputed
    assert found["aten::addmm.dtype_out"], found
    return found, expected, plan


@scenario(QUICK)
def trl_keeps_its_kernels():
    assert_costs_no_more(*under_trl(devices="all"))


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


@scenario(SLOW)
def trl_skips_rows():
    found, expected, _ = under_trl({"hidden_size": 768, "intermediate_size": 1536}, devices=GPUS[:1])
    assert found["aten::index_select"] and found["operator_calls"] <= expected["operator_calls"], found
    assert found["host_waits"] <= expected["host_waits"] + 1, (found, expected)


@scenario(SLOW)
def trl_in_microbatches():
    assert_costs_no_more(*under_trl(devices="all", parallel={"microbatches": 2}))


@scenario(SLOW)
def trl_on_one_of_two_gpus():
    """TRL refuses DataParallel."""
    assert_costs_no_more(*under_trl(devices=GPUS[:1]))


@scenario(SLOW)
def trl_with_a_worker():
    found, expected, plan = under_trl(**WORKER)
    assert found["host_waits"] <= expected["host_waits"] + 2 * 4 * plan.microbatches, (found, expected)


@scenario(QUICK)
def trainer_does_not_wrap_a_model_on_one_of_two_gpus():
    import transformers

    model = millrace.parallelize(language_model(), devices=GPUS[:1], **QUIET)
    trainer = transformers.Trainer(model, transformers.TrainingArguments("out", report_to=[]))
    assert trainer.args.train_batch_size == trainer.args.per_device_train_batch_size
    millrace.release(model)


@scenario(QUICK)
def hub_kernels_are_suspended():
    language_model().save_pretrained("base")
    model = type(language_model()).from_pretrained("base")
    assert model.use_kernels
    millrace.parallelize(model, devices="all", **QUIET).train()
    assert not model.use_kernels and "hub kernels" in str(millrace.explain(model))
    millrace.release(model)
    assert model.use_kernels


def experts():
    return language_model("Mixtral", num_key_value_heads=2, num_local_experts=4, use_cache=False)


@scenario(SLOW)
def experts_in_deterministic_mode():
    torch.use_deterministic_algorithms(True)
    plan = compare(experts(), language(), devices="all", parallel={"microbatches": 2})[2]
    assert plan.native_share == 1 and plan.microbatches == 2, plan


class ByCapability(nn.Linear):
    """Avoids an operator on older GPUs, as Transformers does."""

    def forward(self, x):
        is_new = torch.cuda.get_device_capability(self.weight.device) >= (8, 0)
        return super().forward(x.tanh() if is_new else 2 * (2 * x).sigmoid() - 1)


@scenario(SLOW, SIMULATED_GPU_CAPABILITY="86,75")
def each_layer_sees_its_own_gpu():
    for options in ({"devices": "all"}, WORKER):
        model = nn.Sequential(*(nn.Sequential(ByCapability(16, 16)) for _ in range(6)))
        train(millrace.parallelize(model, **options, **QUIET), classes("cuda"), steps=2)
        for _ in range(2):  # the first call converts
            take_counts()
            model(torch.randn(8, 16))
        operators = {(device, details[0]) for _, device, _, details in simulated_gpus.take_events()}
        assert {each for each in operators if each[1] in ("aten::tanh", "aten::sigmoid")} == {
            (GPUS[0], "aten::tanh"),
            (GPUS[1], "aten::sigmoid"),
        }
        millrace.release(model)


@scenario(QUICK)
def worker_with_a_gpu():
    keeper = millrace.parallelize(nn.Linear(1, 1), **WORKER, **QUIET)
    assert compare(classifier(Scales(DEVICE_READS[0])), classes, **WORKER)[2].native_share == 1
    hidden = classifier(Scales(lambda x: x.is_cuda and "cuda" in str(x.untyped_storage().device)))
    compare(hidden, classes, **WORKER)
    model = language_model(num_hidden_layers=3, use_cache=False)
    found, expected, plan = compare(model, language(masked=True), autocast=True, **WORKER)
    assert plan.stages == 3 and found[FLASH] == 3 * plan.microbatches, (plan, found)
    assert found["host_waits"] <= expected["host_waits"] + 2 * 4 * plan.microbatches, (found, expected)
    millrace.release(keeper)


@scenario(SLOW)
def worker_follows_the_tf32_setting():
    model = millrace.parallelize(classifier(), **WORKER, **QUIET)
    (link,), commands = fleet_of(model).links, []
    close_batch = link._close_batch
    link._close_batch = lambda *args: commands.extend(link._commands) or close_batch(*args)
    torch.backends.cuda.matmul.allow_tf32 = True
    train(model, classes("cuda"), steps=2)
    assert [each["mode"] for each in commands if each["do"] == "precision"] == [_native.float32_mode()]
    millrace.release(model)


@scenario(SLOW)
def gpus_are_measured_in_each_dtype():
    del os.environ["MILLRACE_TEST_FIXED_COSTS"]
    model = millrace.parallelize(classifier(), **WORKER, **QUIET)
    for site in fleet_of(model).sites:
        speeds = {site.speed_in(dtype) for dtype in (torch.float32, torch.bfloat16, torch.float16)}
        assert len(speeds) == 3 and min(speeds) > 0 and site.capability == (8, 6)
    millrace.release(model)


@scenario(SLOW)
def layers_follow_the_speed_in_the_models_dtype():
    keeper = millrace.parallelize(nn.Linear(1, 1), devices="all", **QUIET)
    first, second = millrace._parallel.attachment_of(keeper).runtime.workers.placement.fleet.sites
    second.half_flops_per_s[torch.bfloat16] = 8 * first.speed_in(torch.bfloat16)
    counts = []
    for dtype in (torch.float32, torch.bfloat16):
        model = nn.Sequential(*(nn.Sequential(nn.Linear(256, 256), nn.Tanh()) for _ in range(16))).to(dtype)
        millrace.parallelize(model, devices="all", **QUIET)
        counts.append(sum(each[0].weight.device == second.device for each in model))
        millrace.release(model)
    assert counts[0] <= 9 and counts[1] >= 13, counts


def devices_in_use(message, **options):
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        model = millrace.parallelize(classifier(), **options, **QUIET)
    assert any(message in str(each.message) for each in said), [str(each.message) for each in said]
    train(model, classes("cpu"), steps=1)
    sites = fleet_of(model).sites
    millrace.release(model)
    return [str(site.device) for site in sites]


@scenario(QUICK, SIMULATED_GPUS="3", SIMULATED_GPU_CAPABILITY="86,61,86", SIMULATED_GPU_MIB="8192,8192,200")
def unfit_gpus_are_skipped():
    assert devices_in_use("cuda:2 (Simulated GPU) is not used: it has", devices="all") == GPUS[:1]
    assert devices_in_use("cuda:1 (Simulated GPU) is not used: this PyTorch", **WORKER) == [GPUS[0], "cpu"]
    with pytest.raises(millrace.Error, match=r"cuda:1 .* cannot run a kernel"):
        millrace.parallelize(classifier(), devices=[1])


# GPU 1 damages the copies that it sends. GPU 2 has the host's memory, and says that little of it is free.
ODD_MACHINE = {
    "SIMULATED_GPUS": "3",
    "SIMULATED_GPU_SENDS_ZEROS": "0,1,0",
    "SIMULATED_GPU_INTEGRATED": "0,0,1",
    "SIMULATED_GPU_MIB": "8192,8192,200",
    "SIMULATED_GPU_CAPABILITY": "90",
}


def placement_of(model):
    return millrace._parallel.attachment_of(model).runtime.workers.placement


@scenario(QUICK, **ODD_MACHINE)
def damaged_copies_pass_through_the_host():
    assert not torch.ones(4, device="cuda:1").to("cuda:0").any()  # before Millrace's first use of a GPU
    plan = compare(classifier(), classes, devices=GPUS, parallel={"stages": 2})[2]
    assert plan.native_share == 1 and not plan.fallbacks, plan
    compare(classifier(), classes, devices=GPUS, parallel={"replicas": 2})
    hidden = classifier(Scales(lambda x: isinstance(x, torch.cuda.FloatTensor)))
    assert compare(hidden, classes, devices=GPUS)[2].fallbacks
    compare(classifier(), classes, inputs="cuda:2", devices=[1])  # a GPU that `devices` does not name
    assert not torch.backends.cudnn.deterministic


@scenario(QUICK, **ODD_MACHINE)
def only_damaged_links_take_the_detour():
    millrace.release(millrace.parallelize(classifier(), devices=[0], **QUIET))
    values = torch.randn(3, 4, dtype=torch.complex64)
    views = [lambda x: x, torch.t, torch.conj, lambda x: x.conj().imag, lambda x: x[0], lambda x: x[:0]]
    for view in views:  # each is converted and broadcast into a strided target
        expected = view(values).to(torch.complex128).expand(2, *view(values).shape)
        found = expected.new_empty((*expected.shape[1:], 2), device="cuda:0").movedim(-1, 0)
        assert found.copy_(view(values.cuda(1))) is found
        assert_close(found.cpu(), expected, rtol=0, atol=0)
    for target, bytes_to_host in [(1, values.nbytes), (2, 0)]:
        for _ in range(2):  # the first copy may test the pair
            take_counts()
            values.cuda(0).cuda(target)
        assert take_counts()["bytes_to_host"] == bytes_to_host


@scenario(QUICK, **ODD_MACHINE)
def damaged_copies_under_trainer():
    for layout in ({"stages": 2}, {"replicas": 2}):
        model = classifier()
        plain = copy.deepcopy(model)
        options = {"loss": F.cross_entropy, "train": {"device": "cuda", "fallback": "error"}}
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
        with millrace.Trainer(model, optimizer, parallel=layout, processes=1, **options, **QUIET) as trainer:
            trainer.step((ROWS, torch.arange(8)))
        classes("cpu")(plain).backward()
        torch.optim.SGD(plain.parameters(), lr=0.5).step()
        assert_close(model.state_dict(), plain.state_dict())


@scenario(QUICK, **ODD_MACHINE)
def integrated_gpu_has_the_hosts_memory():
    model = millrace.parallelize(classifier(), devices="all", **QUIET)
    sites = fleet_of(model).sites
    assert len(sites) == 3 and sites[2].memory_bytes > 200 << 20, sites
    streamed = placement_of(model).weights.streamed
    assert streamed.able_sites([torch.zeros(1 << 20)]) == sites[:2]
    millrace.release(model)


class GroupedAttention(nn.Module):
    def __init__(self, is_masked):
        super().__init__()
        self.is_masked, self.linear = is_masked, nn.Linear(16, 64)

    def forward(self, x):
        query, key, value = self.linear(x).unflatten(2, (4, 16)).transpose(1, 2).split([2, 1, 1], 1)
        options = {"attn_mask": x[:, None, None, :, 0] > -1} if self.is_masked else {"is_causal": True}
        return F.scaled_dot_product_attention(query, key, value, enable_gqa=True, **options)


@scenario(QUICK, **ODD_MACHINE)
def cudnn_plans_attention_for_few_lengths():
    def step(model, x):
        model.zero_grad()
        take_counts()
        (output := model(x)).square().sum().backward()
        kernels = {name.split("_")[4] for name in take_counts() if name.startswith("aten::_scaled_dot_")}
        return [output, model.linear.weight.grad], kernels

    for is_masked, other in [(False, "flash"), (True, "efficient")]:
        plain = GroupedAttention(is_masked).cuda().half()
        model = millrace.parallelize(copy.deepcopy(plain), **ONE_WORKER, **QUIET, train={"fallback": "error"})
        lengths = {}
        for length in 2 * (9, 10, 11, 12, 13):  # the first round converts
            x = torch.randn(2, length, 16).cuda().half()
            (expected, theirs), (found, lengths[length]) = step(plain, x), step(model, x)
            assert_close(found, expected, rtol=1e-2, atol=1e-2)  # float16
            assert theirs == {"cudnn"}
        assert lengths[9] == {"cudnn"} and lengths[12] == lengths[13] == {other}, lengths
        millrace.release(model)


@scenario(SLOW, **ODD_MACHINE)
def damaged_copies_in_a_worker():
    options = {"hosts": ["localhost", "localhost devices=cuda:1,cuda:2"], "devices": [0]}
    model = classifier(*classifier()[:4])
    plan = compare(model, classes, parallel={"stages": 3}, **options)[2]
    assert plan.native_share == 1 and not plan.fallbacks, plan


@scenario(SLOW, SIMULATED_GPUS="3")
def plans_get_the_measured_links_between_gpus():
    del os.environ["MILLRACE_TEST_FIXED_COSTS"]
    model = millrace.parallelize(classifier(), devices=[0, 1, 2], **QUIET)
    sites = fleet_of(model).sites
    cluster = placement_of(model).planner.cluster
    assert [len(site.gpu_links) for site in sites] == [0, 1, 2]
    for site in sites:
        for other, link in zip(sites, site.gpu_links, strict=False):
            assert cluster.link(site, other) is cluster.link(other, site) is link and min(link.values()) > 0
    millrace.release(model)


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
