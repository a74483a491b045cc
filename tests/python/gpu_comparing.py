"""Models for the scenarios of gpu_scripts.py, and their comparison with the script without the line."""

import copy
from typing import NamedTuple

import torch
from architectures import VOCABULARY
from simulated_gpus import take_counts
from torch import nn
from torch.nn import functional as F
from torch.testing import assert_close

import millrace

QUICK, SLOW, VARIABLES, MODULES = [], [], {}, {}
QUIET = {"verbose": False}
ONE_WORKER = {"parallel": {"workers": 1}}
WORKER = {"hosts": ["localhost"] * 2}
FLASH = "aten::_scaled_dot_product_flash_attention"


def scenario(group, **variables):
    """A scenario with variables for the simulator needs a process of its own."""

    def add(function):
        group.append(function.__name__)
        VARIABLES[function.__name__] = variables
        MODULES[function.__name__] = function.__module__
        return function

    return add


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
