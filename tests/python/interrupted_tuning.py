"""Tunes adapters until the file `stop` exists, and then compares all results with those of plain PyTorch.

Usage: interrupted_tuning.py SEED PARALLEL. The seed chooses the calls per step, the delay, and what happens
between the calls. It pauses after each step while the file `rest` exists.
"""

import copy
import json
import random
import sys
import time
import warnings
from pathlib import Path

import peft
import torch
import transformers
from torch.nn import functional as F

import millrace

SEED, VOCABULARY = int(sys.argv[1]), 23
CALLS, DELAYS, HAS_OWN_LOSS = 1 + SEED % 3, SEED % 2 == 1, SEED % 4 < 2


def next_token_loss(logits, labels, **_):
    """Unlike that of Transformers, it keeps float64."""
    return F.cross_entropy(logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten())


def new_model():
    torch.manual_seed(0)
    sizes = {"vocab_size": VOCABULARY, "n_positions": 16, "n_embd": 64, "n_layer": 3, "n_head": 2}
    dropouts = dict.fromkeys(["resid_pdrop", "embd_pdrop", "attn_pdrop"], 0.0)
    config = transformers.GPT2Config(**sizes, **dropouts, bos_token_id=None, eos_token_id=None)
    base = transformers.GPT2LMHeadModel(config)
    base.loss_function = next_token_loss
    adapters = peft.LoraConfig(r=2, init_lora_weights=False, fan_in_fan_out=True)
    return peft.get_peft_model(base, adapters).double()


def generate(model, tokens):
    options = {"max_new_tokens": 3, "return_dict_in_generate": True, "pad_token_id": 0}
    found = model.eval().generate(input_ids=tokens[:2, :4], **options)
    model.train()
    return [found.sequences, found.past_key_values.layers[-1].keys.clone().tolist()]


def generate_merged(model, tokens):
    model.merge_adapter()
    found = generate(model, tokens)
    model.unmerge_adapter()
    return found


def change_frozen_weights(model, _):
    """A repeated call must not see this change."""
    state = copy.deepcopy(model.state_dict())
    model.load_state_dict({name: -each if "mlp" in name else each for name, each in state.items()})
    return []


class Tuning:
    def __init__(self, model, delays_by_hand):
        self.model, self.results, self._draw = model, [], random.Random(SEED)
        self._adapters = [each for each in model.parameters() if each.requires_grad]
        self._optimizer = torch.optim.AdamW(self._adapters, 1e-4, eps=1e-2)  # faster steps amplify rounding
        self._late = {} if delays_by_hand else None

    def step(self):
        for _ in range(CALLS):
            generator = torch.Generator().manual_seed(self._draw.randrange(1 << 30))
            tokens = torch.randint(1, VOCABULARY, (6, 8), generator=generator)
            output = self.model(input_ids=tokens, labels=tokens if HAS_OWN_LOSS else None, use_cache=False)
            loss = output.loss if HAS_OWN_LOSS else next_token_loss(output.logits, tokens)
            loss.backward()
            self.results.append(loss.item())
            if self._draw.random() < 0.4:
                interlude = self._draw.choice([generate, generate_merged, change_frozen_weights])
                self.results.append(interlude(self.model, tokens))
        for each in self._adapters if self._late is not None else ():
            each.grad, self._late[each] = self._late.get(each), each.grad
        self.results.append(float(torch.nn.utils.clip_grad_norm_(self._adapters, 1.0)))
        self._optimizer.step()
        self._optimizer.zero_grad()


def main():
    warnings.filterwarnings("ignore", "millrace.*runs in Python")  # generation does
    parallel = json.loads(sys.argv[2]) | ({"schedule": "pipedream-2bw"} if DELAYS else {})
    model = millrace.parallelize(new_model(), parallel=parallel, train={"trained_weights": "script"})
    tuning, plain, steps = Tuning(model, False), Tuning(new_model(), DELAYS), 0
    while not Path("stop").exists():
        tuning.step()
        steps += 1
        print(f"step {steps}", flush=True)
        time.sleep(0.3 if Path("rest").exists() else 0)
    for _ in range(steps):
        plain.step()
    explanation = millrace.explain(model)
    millrace.release(model)
    torch.testing.assert_close(tuning.results, plain.results, atol=1e-9, rtol=1e-9)
    torch.testing.assert_close(model.state_dict(), plain.model.state_dict(), atol=1e-9, rtol=1e-9)
    assert explanation.native_share == 1, explanation
    print("the weights are PyTorch's")


main()
