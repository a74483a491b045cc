"""Skipping dead rows changes no loss or gradient, for random masks and labels."""

import copy
import random

import pytest
import torch
import transformers
from converting import assert_close, infer, native_step
from torch import nn
from torch.nn import functional as F
from training import FULL

import millrace
from millrace._convert.steps import conversion

pytestmark = pytest.mark.usefixtures("isolated")
WORDS, WIDTH, IGNORED = 23, 8, -100


def random_batch(seed):
    """Padding on either side, holes, and samples without a token or a label. Padding may have labels."""
    draw = random.Random(seed)
    torch.manual_seed(seed)
    samples, length = draw.randint(3, 6), draw.randint(9, 21)
    mask = torch.arange(length) < torch.randint(int(seed % 5 != 4), length + 1, (samples, 1))
    mask = [mask, mask.flip(1), torch.rand(samples, length) < 0.6, mask | True][seed % 4]
    labelled = (torch.rand(samples, length) < draw.choice([0.1, 0.5, 1])) & (mask | (seed % 3 == 2))
    labelled[0] &= seed % 2 == 0
    mask[-1, 4] = labelled[-1, 4] = True
    ids = torch.randint(1, WORDS, (samples, length))
    return {"input_ids": ids * mask, "attention_mask": mask.long(), "labels": ids.where(labelled, IGNORED)}


def fused(q, k, v, allowed):
    return F.scaled_dot_product_attention(q, k, v, allowed, dropout_p=0.2)


def windowed(q, k, v, allowed):
    near = torch.ones(q.shape[2], q.shape[2], dtype=torch.bool).triu(-1).tril(1)
    return F.scaled_dot_product_attention(q, k, v, allowed & near)


def causal(q, k, v, allowed):
    return F.scaled_dot_product_attention(q, k, v, is_causal=True)


def written_out(q, k, v, allowed):
    return (q @ k.mT / 2 + (~allowed).double() * torch.finfo(q.dtype).min).softmax(-1) @ v


def leaky(q, k, v, allowed):
    return F.scaled_dot_product_attention(q, k, v, allowed.double() * 5)


def cumulative(q, k, v, allowed):
    return q * (k * v).cumsum(2).roll(-2, 2)


class Block(nn.Module):
    def __init__(self, attend):
        super().__init__()
        self.attend, self.qkv, self.out = attend, nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)

    def forward(self, x, allowed):
        unit = x / x.square().sum(-1, keepdim=True).sqrt()  # not finite on a row of zeros
        q, k, v = self.qkv(unit).unflatten(2, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        turn = torch.arange(x.shape[1]).double().cos()[:, None]
        return x + F.dropout(self.out(self.attend(q * turn, k, v, allowed).transpose(1, 2).flatten(2)), 0.1)


def tokens(y, mask, labels, **options):
    return F.cross_entropy(y.flatten(0, 1), labels.flatten(), **options)


class Scores(torch.autograd.Function):
    """Scores each row's label, with a backward pass that `change` may make depend on the other rows."""

    @staticmethod
    def forward(ctx, rows, weight, labels, change):
        ctx.save_for_backward(rows, weight, labels)
        ctx.change = change
        return (rows @ weight).log_softmax(-1).gather(1, labels[:, None])[:, 0]

    @staticmethod
    def backward(ctx, gradient):
        rows, weight, labels = ctx.saved_tensors
        terms = (torch.arange(WORDS) == labels[:, None]).double() - (rows @ weight).softmax(-1)
        terms = terms * ctx.change(gradient, rows)[:, None]
        return torch.zeros(rows.shape, dtype=rows.dtype).addmm(terms, weight.T), rows.T @ terms, None, None


class OwnBackward(nn.Module):
    def __init__(self, change):
        super().__init__()
        self.weight, self.change = nn.Parameter(torch.randn(WORDS, WORDS)), change

    def forward(self, y, mask, labels):
        rows, labels = y[:, :-1].flatten(0, 1), labels[:, 1:]
        scores = Scores.apply(rows, self.weight, labels.clamp(min=0).flatten(), self.change)
        return -scores.view(labels.shape).masked_fill(labels == IGNORED, 0).sum()


CHANGES = {
    "none": lambda gradient, rows: gradient,
    "centred": lambda gradient, rows: gradient - gradient.mean() / 2,
    "divided by the rows": lambda gradient, rows: gradient / rows.shape[0],
    "scaled by all rows": lambda gradient, rows: gradient * rows.square().sum(),
    "reversed": lambda gradient, rows: gradient.flip(0),
}

LOSSES = {
    "tokens": tokens,
    "shifted": lambda y, mask, labels: tokens(y[:, :-1], mask, labels[:, 1:]),
    "smoothed": lambda y, mask, labels: tokens(y, mask, labels, label_smoothing=0.1),
    "transposed": lambda y, mask, labels: F.cross_entropy(y.mT, labels),
    "weighted": lambda y, mask, labels: (tokens(y, mask, labels, reduction="none") * mask.flatten()).sum(),
    "first": lambda y, mask, labels: y[:, 0].square().mean(),
    "last": lambda y, mask, labels: y[torch.arange(len(y)), mask.sum(1) - 1].square().mean(),
    "pooled": lambda y, mask, labels: (y * mask[..., None].expand(y.shape).double()).sum(1).sin().mean(),
    "selected": lambda y, mask, labels: y[labels >= 0].square().sum(),
    "two": lambda y, mask, labels: tokens(y, mask, labels) + y[:, -1:].square().mean(),
}


class Model(nn.Module):
    def __init__(self, attentions, loss):
        super().__init__()
        self.embedding, self.blocks = nn.Embedding(WORDS, WIDTH), nn.ModuleList(map(Block, attentions))
        self.head, self.loss = nn.Linear(WIDTH, WORDS), LOSSES[loss]

    def forward(self, input_ids, attention_mask, labels):
        x = self.embedding(input_ids)
        for block in self.blocks:
            x = block(x, attention_mask.bool()[:, None, None])
        return {"loss": self.loss(self.head(x), attention_mask, labels)}


class TimeMajor(Model):
    def __init__(self):
        super().__init__([], "tokens")
        self.blocks = nn.ModuleList(nn.TransformerEncoderLayer(WIDTH, 2, 12) for _ in range(2))

    def forward(self, input_ids, attention_mask, labels):
        x = self.embedding(input_ids.T)
        for block in self.blocks:
            x = block(x, src_key_padding_mask=attention_mask == 0)
        return {"loss": tokens(self.head(x), None, labels.T)}


def library(kind, **options):
    kind = getattr(transformers, kind)
    sizes = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 24}
    return kind(kind.config_class(vocab_size=WORDS, pad_token_id=0, **sizes, **options))


def packed_layers(converted):
    return ["pack_rows" in str(layer["forward"]) for layer in converted.manifest["layers"]]


def assert_same_on_all_rows(model, monkeypatch, batch=random_batch):
    packed = conversion.convert_training(model.double(), batch(0), None)
    monkeypatch.setenv("MILLRACE_DISABLE_PASSES", "convert.dead_rows")
    whole = conversion.convert_training(model, batch(0), None)
    assert not any(packed_layers(whole)) and packed.manifest["whole_batch"] == whole.manifest["whole_batch"]
    for seed in range(60 if FULL else 20):
        given = batch(seed)
        samples = len(given["labels"])
        parts = [samples] if whole.manifest["whole_batch"] else [1, samples - 1]
        shares, gradients = native_step(whole, given, parts, seed=seed)
        assert_close(*native_step(packed, given, parts, seed=seed), sum(shares), gradients, 1e-9)
    return packed


CASES = [
    ([written_out, windowed, causal], "shifted"),
    *(([fused, windowed], loss) for loss in LOSSES if FULL),
    *(([attend, attend], "two") for attend in (causal, written_out, leaky) if FULL),
]


@pytest.mark.parametrize(("attentions", "loss"), CASES)
def test_random_masks_and_labels(attentions, loss, monkeypatch):
    packed = assert_same_on_all_rows(Model(attentions, loss), monkeypatch)
    assert all(packed_layers(packed)[1:])


@pytest.mark.parametrize("change", CHANGES if FULL else ["none", "divided by the rows"])
def test_rows_stay_dead_only_through_a_backward_pass_that_keeps_them_apart(change, monkeypatch):
    model = Model([causal], "tokens")
    model.loss = OwnBackward(CHANGES[change])
    assert packed_layers(assert_same_on_all_rows(model, monkeypatch))[1] == (change == "none")


@pytest.mark.parametrize(
    "change",
    [
        lambda gradient, rows: gradient + (rows[:, 0] > 0),
        lambda gradient, rows: gradient.div(0.3, rounding_mode="trunc"),
        lambda gradient, rows: torch.stack([gradient, rows[:, 0] > 0]).sum(0),
    ],
    ids=["affine", "rounding", "stacked"],
)
def test_a_backward_pass_that_only_looks_linear_is_noticed(change):
    model = Model([], "tokens")
    model.loss = OwnBackward(change)
    with pytest.raises(millrace.Error, match="is not linear in the gradient"):
        conversion.convert_training(model.double(), random_batch(0), None)


def test_an_unknown_operator_reads_all_rows(monkeypatch):
    packed = assert_same_on_all_rows(Model([cumulative, cumulative], "pooled"), monkeypatch)
    assert packed_layers(packed) == [False, False, True, True]


class MaskingTable(nn.Embedding):
    """Hides later keys, so that a query in the left padding attends to padding."""

    def __init__(self):
        super().__init__(32, 32, _weight=torch.full((32, 32), -torch.inf).triu(1), _freeze=True)

    def forward(self, q, k, v, allowed):
        bias = super().forward(torch.arange(q.shape[2]))[:, : q.shape[2]]
        return (q @ k.mT + (bias + (~allowed).double() * -1e30)).softmax(-1) @ v


def test_a_weight_may_mask_keys_too(monkeypatch):
    assert_same_on_all_rows(Model([MaskingTable()], "transposed"), monkeypatch)


def test_evaluation_with_a_mask_that_training_changes():
    def annealed(y, mask, labels):
        return (y * (mask * (model.scale.mul_(0.5) if model.training else model.scale))[..., None]).sum()

    model, batch = Model([], "pooled"), random_batch(0)
    model.loss, model.scale = annealed, nn.Buffer(torch.ones(()))
    training = conversion.convert_training(model, batch, None)
    evaluation = conversion.convert_evaluation(model, batch, None, training)
    torch.testing.assert_close(infer(evaluation, batch)[0], model.eval()(**batch)["loss"])


def classes(seed):
    batch = random_batch(seed)
    return batch | {"labels": batch["input_ids"][:, 0] % 2}


def short_targets(seed):
    batch = random_batch(seed)
    return batch | {"labels": batch["labels"][:, :-2].contiguous()}


LIBRARIES = {
    "bert": (lambda: library("BertForSequenceClassification"), classes),
    "encoder": (TimeMajor, random_batch),
    "eager bert": (lambda: library("BertForMaskedLM", attn_implementation="eager"), random_batch),
    "llama": (lambda: library("LlamaForCausalLM", num_key_value_heads=1), random_batch),
    "qwen3": (lambda: library("Qwen3ForSequenceClassification", num_key_value_heads=1, head_dim=8), classes),
    "gpt2": (lambda: library("GPT2LMHeadModel"), random_batch),
    "t5": (
        lambda: library(
            "T5ForConditionalGeneration", d_kv=8, d_ff=24, num_decoder_layers=2, decoder_start_token_id=0
        ),
        short_targets,
    ),
}


@pytest.mark.parametrize("name", LIBRARIES if FULL else ["bert"])
def test_models_of_libraries(name, monkeypatch):
    build, batch = LIBRARIES[name]
    assert all(packed_layers(assert_same_on_all_rows(build(), monkeypatch, batch))[1:3])


def test_only_live_rows_are_computed():
    batch = random_batch(0)
    packed = conversion.convert_training(Model([fused, fused], "tokens").double(), batch, None)
    microbatch, hidden, computed = (
        packed.native.microbatch(packed.flatten(batch), 0, len(batch["labels"])),
        [],
        [],
    )
    for layer in range(3):
        hidden, _ = packed.native.forward(layer, microbatch, hidden, {}, 0, 0)
        computed.append(hidden[0])
    labelled = batch["labels"] != IGNORED
    attended = batch["attention_mask"].bool() & labelled.any(1, keepdim=True)
    for rows, live in ((computed[2], labelled), (computed[1], attended)):
        distinct = rows[live].unique(dim=0)
        assert len(distinct) == live.sum() < live.numel()
        assert torch.equal(rows.flatten(0, 1).unique(dim=0), distinct)  # the others are copies


def test_layouts_agree_on_unequal_samples():
    layouts = [{"replicas": 2}, {"stages": 2, "microbatches": 2}, {"split": "tensor", "split_parts": 2}]
    initial, found = Model([fused, windowed], "tokens").double(), []
    for parallel, kernels in [({"workers": 1}, "libtorch"), *((layout, "auto") for layout in layouts)]:
        model = copy.deepcopy(initial)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        train = {"kernels": kernels, "seed": 1, "fallback": "error"}
        with millrace.Trainer(model, optimizer, parallel=parallel, train=train) as trainer:
            found.append(
                ([float(trainer.step(random_batch(seed))) for seed in range(8)], trainer.state_dict())
            )
        torch.testing.assert_close(found[-1], found[0], atol=1e-9, rtol=1e-9)
