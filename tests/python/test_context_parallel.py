"""Context parallelism, against the eager module."""

import copy
import json
import re

import pytest
import torch
from architectures import ARCHITECTURES, TRANSFORMER, text
from torch import nn
from torch.nn import functional as F
from training import flat, mlp, only_with_full, points, sgd, train_eagerly

import millrace

pytestmark = pytest.mark.usefixtures("needs_methods")

STRICT = {"fallback": "error"}
# Only the order of float64 sums differs.
EXACT = {"rtol": 0, "atol": 1e-9}


def by_sequence(parts, stages=1, **keys):
    return {"split": "sequence", "split_parts": parts, "stages": stages} | keys


def shifted_loss(logits, labels, **_):
    """That of Transformers, without its cast to float32."""
    return F.cross_entropy(logits.flatten(0, 1), F.pad(labels, (0, 1), value=-100)[:, 1:].flatten())


def llama(dtype=torch.float64, **options):
    """It has grouped heads. In float64 it keeps no part in float32, whose rounding would hide an error."""
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = TRANSFORMER | {"num_attention_heads": 4, "num_key_value_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(**sizes | options)).to(dtype).train()
    for layer in [model.model, *model.model.layers]:
        for name, norm in layer.named_children():
            if name.endswith("norm"):
                setattr(layer, name, nn.RMSNorm(norm.weight.shape, 1e-6, dtype=dtype))
    model.loss_function = shifted_loss
    return model


def unpadded(samples, length, seed):
    return {key: value for key, value in text(samples, length, seed).items() if key != "attention_mask"}


def left_padded(samples, length, seed):
    return {key: value.flip(1) for key, value in text(samples, length, seed).items()}


def gradients(model):
    return {name: weight.grad for name, weight in model.named_parameters()}


def assert_same_call(model, expected, batch, loss_of=lambda output: output.loss, **tolerance):
    outputs = []
    for each in (model, expected):
        each.zero_grad()
        outputs.append(each(**batch))
        loss_of(outputs[-1]).backward()
    torch.testing.assert_close(gradients(model), gradients(expected), **tolerance or EXACT)
    torch.testing.assert_close(outputs[0].logits, outputs[1].logits, **tolerance or EXACT)
    return outputs


@pytest.fixture
def parallelized():
    models = []

    def make(model, parallel, **options):
        models.append(model)
        expected = copy.deepcopy(model)
        return millrace.parallelize(
            model, parallel=parallel, train=STRICT, verbose=False, **options
        ), expected

    yield make
    for model in models:
        millrace.release(model)


@pytest.mark.parametrize(
    ("parallel", "processes"),
    [
        (by_sequence(2), 1),
        (by_sequence(4), 1),
        pytest.param(by_sequence(2, stages=2, microbatches=2), 2, marks=only_with_full),
        pytest.param(by_sequence(3, replicas=2, recompute="layer"), 1, marks=only_with_full),
    ],
)
def test_llama_has_pytorchs_gradients(parallelized, parallel, processes):
    model, expected = parallelized(llama(), parallel, processes=processes)
    for length in (16, 13, 3):  # the last leaves some parts without a token
        own, eager = assert_same_call(model, expected, text(4, length, length))
    assert f"{parallel['split_parts']} sequence parts" in str(millrace.explain(model))
    assert "all tokens" not in str(millrace.explain(model))
    keys = [output.past_key_values.layers[-1].keys for output in (own, eager)]
    torch.testing.assert_close(*keys, **EXACT)


@only_with_full
def test_one_sequence_with_the_scripts_loss_and_a_bad_token(parallelized):
    model, expected = parallelized(llama(), {"split": "sequence"}, processes=2)
    tokens = text(1, 21, 0)["input_ids"]

    def loss_of(output):
        return F.cross_entropy(output.logits[0, :-1], tokens[0, 1:])

    assert_same_call(model, expected, {"input_ids": tokens}, loss_of)
    assert "2 sequence parts" in str(millrace.explain(model))
    with pytest.raises((IndexError, millrace.Error), match="index"):
        model(input_ids=tokens.index_fill(1, torch.tensor([10]), 1000))  # which only the second part reads
    assert_same_call(model, expected, unpadded(1, 21, 1))


@only_with_full
def test_embeddings_that_the_script_passes_get_their_gradient(parallelized):
    model, expected = parallelized(llama(), by_sequence(2))
    inputs = [torch.ones(2, 7, TRANSFORMER["hidden_size"]).cumsum(1).sin().double() for _ in range(2)]
    for each, embeddings in zip((model, expected), inputs, strict=True):
        each(inputs_embeds=embeddings.requires_grad_(), use_cache=False).logits.square().sum().backward()
    torch.testing.assert_close(inputs[0].grad, inputs[1].grad, **EXACT)


@only_with_full
@pytest.mark.parametrize("attention", ["sdpa", "eager"])
@pytest.mark.parametrize("batch", [unpadded, text, left_padded])
def test_masks_on_the_float32_kernel(parallelized, attention, batch):
    """The eager form's mask is finite, so a padded query on the left attends to all keys alike."""
    model, expected = parallelized(llama(torch.float32, attn_implementation=attention), by_sequence(4))
    arguments = batch(3, 150, 0) | {"use_cache": False}
    assert_same_call(model, expected, arguments, lambda out: out.logits.square().mean(), rtol=1e-3, atol=1e-5)
    assert "all tokens" not in str(millrace.explain(model))


def assert_trains_alike(make, loss, batches, parallel, atol=1e-9, **options):
    """Returns the plan."""
    model, expected = make(), make()
    losses = train_eagerly(expected, sgd(expected), loss, batches, clip_norm=0.5)
    train = STRICT | {"clip_norm": 0.5}
    with millrace.Trainer(model, sgd(model), loss=loss, parallel=parallel, train=train, **options) as trainer:
        assert [trainer.step(batch) for batch in batches] == pytest.approx(losses, abs=max(atol, 1e-5))
        plan = trainer.plan(batches[0])
    torch.testing.assert_close(flat(model), flat(expected), rtol=0, atol=atol)
    return plan


def token_loss(output, labels):
    return F.cross_entropy(output.logits.flatten(0, 1), labels.flatten())


def with_target(batch):
    return {key: value for key, value in batch.items() if key != "labels"}, batch["labels"]


@pytest.mark.parametrize(
    ("parallel", "processes"),
    [
        (by_sequence(2, stages=2, microbatches=2, schedule="zb-h1"), 1),
        pytest.param(by_sequence(4), 2, marks=only_with_full),
        pytest.param(by_sequence(2, replicas=2, shard="zero-3", recompute="stage"), 1, marks=only_with_full),
    ],
)
def test_trainer_follows_pytorch(parallel, processes):
    batches = [with_target(text(4, length, length)) for length in (9, 12, 2)]
    plan = assert_trains_alike(llama, token_loss, batches, parallel, processes=processes)
    assert {split["sequence"] for split in plan.to_dict()["layer_splits"]} == {parallel["split_parts"]}
    assert len(plan.to_dict()["layer_splits"]) == sum(len(stage["layers"]) for stage in plan.stages)


@only_with_full
def test_evaluation_and_prediction():
    model, batch = llama(), text(3, 11, 0)
    expected = copy.deepcopy(model).eval()(**batch)
    with millrace.Trainer(model, sgd(model), parallel=by_sequence(2, stages=2), train=STRICT) as trainer:
        trainer.plan(batch)
        assert trainer.evaluate([batch])["loss"] == pytest.approx(expected.loss.item())
        torch.testing.assert_close(trainer.predict(with_target(batch)[0]).logits, expected.logits, **EXACT)


@only_with_full
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_dropout_draws_as_on_one_worker(dtype):
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=50, n_embd=16, n_layer=2, n_head=2, attn_pdrop=0.3)).to(
        dtype
    )
    model.loss_function = shifted_loss
    with millrace.Trainer(model, sgd(model), parallel=by_sequence(3), train=STRICT) as trainer:
        result = trainer.verify(text(2, 141, 0))
        assert "all tokens" not in repr(trainer.plan(text(2, 141, 0)))
    assert result.equal, result


@only_with_full
@pytest.mark.parametrize("name", ["gpt2", "llama", "bert", "t5"])
def test_architectures(name):
    case = ARCHITECTURES[name]()
    batches = [case.batch(4, length, length) for length in (9, 12)]
    assert_trains_alike(lambda: ARCHITECTURES[name]().model, case.loss, batches, by_sequence(2), atol=1e-5)


class Mixer(nn.Module):
    """Its second layer scans the sequence, and its loss takes the tokens' mean."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.tokens, self.places = nn.Embedding(50, 6), nn.Parameter(torch.randn(1, 20, 6))
        self.scanned, self.hidden, self.head = nn.Linear(6, 6), nn.Linear(6, 6), nn.Linear(6, 3)
        self.double()

    def forward(self, tokens):
        x = self.tokens(tokens) + self.places[:, : tokens.shape[1]]
        x = self.hidden(self.scanned(x).cumsum(1)).tanh()
        return self.head(x - x.mean(1, keepdim=True).sin()).mean(1)


def mixer_batches():
    return [(text(samples, 11 - samples, 0)["input_ids"], torch.arange(samples) % 3) for samples in (4, 3)]


def test_a_layer_that_mixes_tokens_stays_whole():
    plan = assert_trains_alike(Mixer, F.cross_entropy, mixer_batches(), by_sequence(3))
    assert re.search(r"all tokens in 1 of 4 layers.*'cumsum'", " ".join(repr(plan).split()))


def test_all_workers_share_a_single_sample():
    batch = tuple(each[:1] for each in mixer_batches()[0])
    plan = assert_trains_alike(Mixer, F.cross_entropy, [batch], {"split": "sequence", "workers": 2})
    assert plan.to_dict()["split_parts"] == 2
    assert re.search(r"batch +1 = ", repr(plan))


def test_each_layer_may_have_its_own_parts(tmp_path):
    splits = {
        "tokens": {"sequence": 3, "ranks": [3, 0, 2]},
        "scanned": {"samples": 2},
        "hidden": {"sequence": 4},
        "head": {"samples": 2, "sequence": 2},
    }
    plan = {
        "stages": [{"layers": list(splits), "ranks": [0, 1, 2, 3]}],
        "split_parts": 4,
        "layer_splits": [{"layer": name} | split for name, split in splits.items()],
    }
    (tmp_path / "plan.json").write_text(json.dumps(plan))
    parallel = {"workers": 4, "plan": str(tmp_path / "plan.json"), "split": "tensor"}
    assert_trains_alike(Mixer, F.cross_entropy, mixer_batches(), parallel)


def test_a_model_without_sequences_is_rejected():
    model = mlp()
    with (
        pytest.raises(millrace.Error, match=r"can be split by sequence.*no length that may vary"),
        millrace.Trainer(model, sgd(model), loss=F.cross_entropy, parallel=by_sequence(2)) as trainer,
    ):
        trainer.step(points(4))


@only_with_full
def test_the_planner_divides_a_sequence_that_fits_no_worker():
    def plan(**keys):
        model = llama(torch.float32, max_position_embeddings=2048)
        with millrace.Trainer(model, sgd(model), parallel={"workers": 4} | keys) as trainer:
            return trainer.plan(batch).to_dict(), trainer.step(batch)

    batch = unpadded(1, 2048, 0)
    with pytest.raises(millrace.Error, match="fits in memory") as shortage:
        plan(memory_bytes=1000, split="none")
    least = int(re.search(r"memory_bytes = (\d+)", str(shortage.value))[1])
    (whole, expected), (divided, loss) = plan(memory_bytes=2 * least), plan(memory_bytes=least * 9 // 10)
    assert "layer_splits" not in whole
    assert divided["layer_splits"][0]["sequence"] == divided["split_parts"] > 1
    assert loss == pytest.approx(expected, abs=1e-5)


@only_with_full
def test_a_model_folder_has_the_graphs_on_request(tmp_path):
    for asked in (False, True):
        millrace.convert(Mixer(), mixer_batches()[0], tmp_path, F.cross_entropy, split_sequence=asked)
        for name in ("model", "evaluate", "predict"):
            assert ("sequence" in json.loads((tmp_path / f"{name}.json").read_text())) == asked


@only_with_full
def test_mixed_precision():
    def losses(parallel):
        model = llama(torch.float32)
        with millrace.Trainer(model, sgd(model), parallel=parallel, train={"precision": "bf16"}) as trainer:
            return [trainer.step(text(2, 19, 0)) for _ in range(3)]

    assert losses(by_sequence(2)) == pytest.approx(losses({"workers": 1}), rel=2**-8)  # bfloat16's step
