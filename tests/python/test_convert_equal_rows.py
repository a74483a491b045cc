"""Rows that several samples share are computed once, and only if everything that reaches them is equal."""

import copy
import json
import random

import pytest
import torch
from converting import assert_close, native_step
from test_convert_dead_rows import IGNORED, WIDTH, WORDS, assert_same_on_all_rows, library, tokens
from torch import nn
from torch.nn import functional as F
from training import FULL

import millrace
from millrace._convert.steps import conversion
from millrace._parallel.routing.attachment import attachment_of

pytestmark = pytest.mark.usefixtures("isolated")


def prefixed_batch(seed):
    """Samples continue earlier ones, with padding on either side. Few masks and extras differ."""
    draw = random.Random(seed)
    torch.manual_seed(seed)
    samples, length = draw.randint(4, 7), draw.randint(9, 21)
    ids, mask = torch.randint(1, WORDS, (samples, length)), torch.ones(samples, length, dtype=torch.int64)
    for sample in range(samples):
        shared = draw.randint(0, length)
        ids[sample, :shared] = ids[draw.randint(0, sample), :shared].clone()
        mask[sample, draw.randint(length // 2, length) :] = 0
        mask[sample, : draw.choice([0, 0, 2]) * (seed % 2)] = 0
    mask[torch.rand(samples, length) < 0.03 * (seed % 3)] = 0
    labelled = (torch.rand(samples, length) < 0.6) & mask.bool()
    mask[-1, 4] = labelled[-1, 4] = True
    labels = torch.randint(1, WORDS, ids.shape).where(labelled, IGNORED)
    return {"input_ids": ids, "attention_mask": mask, "labels": labels}


def with_extras(seed):
    batch = prefixed_batch(seed)
    samples, length = batch["labels"].shape
    patches = (torch.rand(samples, length, 1) < 0.05) * torch.randn(samples, length, WIDTH).double()
    return batch | {"patches": patches, "kinds": torch.randint(2, (samples,))}


def masked(q, k, v, allowed):
    return F.scaled_dot_product_attention(q, k, v, allowed.tril())


def windowed(q, k, v, allowed):
    return F.scaled_dot_product_attention(q, k, v, allowed.tril().triu(-2))


def looking_ahead(q, k, v, allowed):
    return F.scaled_dot_product_attention(q, k, v, allowed.tril(1))


def causal(q, k, v, allowed):
    return F.scaled_dot_product_attention(q, k, v, is_causal=True)


def written_out(q, k, v, allowed):
    return (q @ k.mT / 2 + (~allowed.tril()).double() * torch.finfo(q.dtype).min).softmax(-1) @ v


def dropping(q, k, v, allowed):
    return F.scaled_dot_product_attention(q, k, v, allowed.tril(), dropout_p=0.2)


class Block(nn.Module):
    def __init__(self, attend, extra):
        super().__init__()
        self.attend, self.qkv, self.out = attend, nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.extra, self.adapters = extra, nn.Parameter(torch.zeros(2, WIDTH, WIDTH))

    def forward(self, x, allowed, patches, kinds):
        q, k, v = self.qkv(x.tanh()).unflatten(2, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        y = self.out(self.attend(q, k, v, allowed).transpose(1, 2).flatten(2))
        return x + EXTRAS[self.extra](self, y, patches, kinds)


def encoder_states(block, y, patches, kinds):
    states = block.out(patches)[:, None]
    return y + F.scaled_dot_product_attention(y[:, None], states, states)[:, 0]


EXTRAS = {
    "nothing": lambda block, y, patches, kinds: y,
    "images": lambda block, y, patches, kinds: y + y * patches,
    "projected images": lambda block, y, patches, kinds: y + block.out(patches),
    "a factor per sample": lambda block, y, patches, kinds: y * (1 + kinds)[:, None, None],
    "the sample's place": lambda block, y, patches, kinds: y * torch.arange(len(y))[:, None, None],
    "dropout": lambda block, y, patches, kinds: F.dropout(y, 0.2),
    "adapters that are zero": lambda block, y, patches, kinds: y + y @ block.adapters[kinds],
    "a pooled image": lambda block, y, patches, kinds: y + block.out(patches.sum(1, keepdim=True)),
    "encoder states": encoder_states,
}


class Model(nn.Module):
    """Only the second block has the extra."""

    def __init__(self, attentions, extra="nothing"):
        super().__init__()
        self.embedding = nn.Embedding(WORDS, WIDTH)
        self.blocks = nn.ModuleList(map(Block, attentions, ["nothing", extra, "nothing"]))
        self.head = nn.Linear(WIDTH, WORDS)

    def forward(self, input_ids, attention_mask, labels, patches, kinds):
        x, length = self.embedding(input_ids), input_ids.shape[1]
        allowed = attention_mask.bool()[:, None, None].expand(-1, 1, length, length)
        for block in self.blocks:
            x = block(x, allowed, patches, kinds)
        return {"loss": tokens(self.head(x), attention_mask, labels)}


def sharing_layers(converted):
    return sum("repeat_rows" in str(layer["forward"]) for layer in converted.manifest["layers"])


CASES = [
    ([masked, windowed, written_out], "images", 3),
    ([causal, causal], "adapters that are zero", 1),
]
if FULL:
    CASES += [
        *(([attend] * 2, "nothing", 2) for attend in (masked, windowed, looking_ahead, written_out)),
        ([masked, dropping, masked], "nothing", 1),
        *(([causal] * 3, extra, 3) for extra in ("a factor per sample", "the sample's place")),
        *(
            ([causal] * 3, extra, 1)
            for extra in ("dropout", "projected images", "a pooled image", "encoder states")
        ),
    ]


@pytest.mark.parametrize(("attentions", "extra", "sharing"), CASES)
def test_random_prefixes(attentions, extra, sharing, monkeypatch):
    assert (
        sharing_layers(assert_same_on_all_rows(Model(attentions, extra), monkeypatch, with_extras)) == sharing
    )


LIBRARIES = {
    "llama": lambda: library("LlamaForCausalLM", num_key_value_heads=1),
    "eager llama": lambda: library("LlamaForCausalLM", attn_implementation="eager"),
    "mistral": lambda: library("MistralForCausalLM", num_key_value_heads=1, sliding_window=4),
    "qwen3": lambda: library("Qwen3ForCausalLM", num_key_value_heads=1, head_dim=8),
    "gemma3": lambda: library("Gemma3ForCausalLM", num_key_value_heads=1, head_dim=8, sliding_window=4),
    "neox": lambda: library("GPTNeoXForCausalLM"),
    "gpt2": lambda: library("GPT2LMHeadModel", attn_pdrop=0, resid_pdrop=0, embd_pdrop=0),
}


@pytest.mark.parametrize("name", LIBRARIES if FULL else ["llama"])
def test_models_of_libraries(name):
    model = LIBRARIES[name]()
    converted = conversion.convert_training(model, prefixed_batch(0), None)
    assert sharing_layers(converted) == 2
    for seed in range(20):
        batch = prefixed_batch(seed)
        model.zero_grad()
        (loss := model(**batch).loss).backward()
        expected = {name: weight.grad for name, weight in model.named_parameters()}
        assert_close(*native_step(converted, batch, [len(batch["labels"])]), loss.item(), expected, 1e-5)


def test_the_first_live_row_of_each_group_is_computed():
    ids = torch.tensor([[1, 2, 3, 4], [1, 2, 5, 4], [1, 2, 5, 4], [7, 2, 3, 4]])
    live = torch.ones(4, 4, dtype=torch.bool)
    live[0, 1] = False
    sources, computed = torch.ops.millrace.equal_rows(live, [ids], [0, 1], [None], [1])
    assert sources.tolist() == [[0, 1, 2, 3], [0, 5, 6, 7], [0, 5, 6, 7], [12, 13, 14, 15]]
    assert torch.equal(computed, live & (sources == torch.arange(16).view(4, 4)))


@pytest.mark.parametrize("parallel", [{"workers": 1}, {"stages": 2, "recompute": "layer"}], ids=str)
def test_the_line_gives_pytorchs_gradients(parallel):
    plain = Model([masked, windowed], "images").double()
    model = millrace.parallelize(copy.deepcopy(plain), parallel=parallel, train={"fallback": "error"})
    for seed in range(4):
        for each in (plain, model):
            each(**with_extras(seed))["loss"].backward()
    found, expected = ([weight.grad for weight in each.parameters()] for each in (model, plain))
    torch.testing.assert_close(found, expected, rtol=1e-9, atol=1e-9)


class Scores(Model):
    """Returns all logits, as for a loss in the script. ``last`` may depend on the samples' order."""

    def __init__(self, last):
        super().__init__([masked, windowed])
        self.last = last

    def forward(self, input_ids, attention_mask):
        x, length = self.embedding(input_ids), input_ids.shape[1]
        allowed = attention_mask.bool()[:, None, None].expand(-1, 1, length, length)
        for block in self.blocks:
            x = block(x, allowed, None, None)
        return self.last(self.head(x), input_ids)


def pairs(seed):
    """Three prompts of 12 tokens, each with two answers of 4, half a batch apart."""
    torch.manual_seed(seed)
    ids = torch.cat([torch.randint(1, WORDS, (3, 12)).repeat(2, 1), torch.randint(1, WORDS, (6, 4))], 1)
    return ids, torch.ones_like(ids)


def multiplied_rows(run):
    """The rows of all products with a block's first weight, in any thread."""
    everywhere = torch.profiler._ExperimentalConfig(profile_all_threads=True)
    with torch.profiler.profile(record_shapes=True, experimental_config=everywhere) as profile:
        run()
    shapes = [each.input_shapes for each in profile.events() if each.name == "aten::addmm"]
    return sum(left[0] for _, left, right, *_ in shapes if right == [WIDTH, 3 * WIDTH])


LAST = {
    "nothing": (lambda y, ids: y, 3 * 12 + 6 * 4),
    "time first": (lambda y, ids: y.transpose(0, 1).contiguous(), 3 * 12 + 6 * 4),
    "the sum of all tokens": (lambda y, ids: y / ids.sum(), 3 * 12 + 6 * 4),
    "the first sample's token": (lambda y, ids: y * ids[0, -1], None),
    "the sample's place": (lambda y, ids: y * torch.arange(len(y))[:, None, None], None),
}


@pytest.mark.parametrize("name", LAST if FULL else ["nothing", "the first sample's token"])
def test_a_pair_shares_its_prompt_within_a_replica(name):
    last, rows = LAST[name]
    plain = Scores(last).double()
    model = millrace.parallelize(copy.deepcopy(plain), parallel={"replicas": 3}, verbose=False)
    for seed in range(3):
        found, expected = model(*pairs(seed)), plain(*pairs(seed))
        torch.testing.assert_close(found, expected, rtol=1e-9, atol=1e-9)
        torch.autograd.backward([found, expected], [torch.randn_like(expected)] * 2)
    found, expected = ([weight.grad for weight in each.parameters()] for each in (model, plain))
    torch.testing.assert_close(found, expected, rtol=1e-9, atol=1e-9)
    if rows is not None:
        assert rows - 3 <= multiplied_rows(lambda: model(*pairs(3))) / 2 <= rows  # answers may begin alike


def test_a_layers_outputs_have_a_live_row_of_their_sample_in_each_dead_one():
    packed, rows = torch.tensor([[[1.0], [2.0], [3.0]]]), torch.tensor([[1, 2, 7]])
    filled = torch.ops.millrace.unpack_rows(packed, rows, 0, 1, 3, 3, True)
    assert filled[..., 0].tolist() == [[1, 1, 2], [1, 1, 1], [3, 3, 3]]


def test_stages_in_two_processes_send_equal_rows_once():
    plain = Scores(LAST["nothing"][0]).double()
    parallel = {"stages": 2, "microbatches": 1}
    model = millrace.parallelize(copy.deepcopy(plain), processes=2, parallel=parallel, verbose=False)
    for each in (plain, model):
        each(*pairs(0)).square().sum().backward()
    found, expected = ([weight.grad for weight in each.parameters()] for each in (model, plain))
    torch.testing.assert_close(found, expected, rtol=1e-9, atol=1e-9)
    forward = attachment_of(model).report.timeline.calls(True)[-1].phases[0]
    ranks = [rank for trace in forward.traces for rank in json.loads(str(trace))["ranks"]]
    sent = max(event.get("bytes", 0) for rank in ranks for event in rank["events"])
    assert 0.5 < sent / (6 * 16 * WIDTH * 8) < 0.9
    millrace.release(model)


def test_reordered_outputs_may_have_any_dtype():
    plain = Scores(lambda y, ids: (y, ids.to(torch.uint16))).double()
    model = millrace.parallelize(plain, parallel={"replicas": 3}, train={"fallback": "error"}, verbose=False)
    assert model(*pairs(0))[1].tolist() == pairs(0)[0].tolist()


def test_dead_rows_take_none_of_a_codecs_budget():
    plain, batch = Model([causal, causal]), with_extras(0)
    batch["labels"][:, 2:], batch["labels"][:, :2] = IGNORED, 1
    batch["patches"] = batch["patches"].float()
    parallel = {"stages": 2, "microbatches": 1, "boundary_codec": "top-k", "boundary_ratio": 2}
    model = millrace.parallelize(copy.deepcopy(plain), parallel=parallel, verbose=False)
    torch.testing.assert_close(model(**batch), plain(**batch))
