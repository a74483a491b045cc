"""Transformers, PEFT, TRL, Lightning and Accelerate, with most of the model on worker processes."""

import functools
import itertools
import os
import subprocess
import tempfile

import datasets
import lightning
import peft
import pytest
import test_parallelize_autocast_slow as defaults
import test_parallelize_libraries_slow as scripts
import torch
import transformers
import trl
from architectures import VOCABULARY, text
from autocasting import assert_trl_trains_on_two_stages, sentences, sft_trainer, tokenizer
from hosting import HOSTS, Traffic, cluster, cluster_of, remote_devices, socket_bytes  # noqa: F401
from parallelizing import assert_same_script
from test_parallelize_libraries_slow import arguments, lora
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader

import millrace

pytestmark = [
    pytest.mark.usefixtures("cluster"),
    pytest.mark.filterwarnings("ignore:millrace.*runs in Python"),  # generation does
]
WIDTH, BLOCKS = 64, 4


def pretrained(**options):
    """Loads a tied Llama from files, which it writes first."""
    sizes = {"vocab_size": VOCABULARY, "hidden_size": WIDTH, "intermediate_size": 2 * WIDTH}
    sizes |= {"num_hidden_layers": BLOCKS, "num_attention_heads": 2, "tie_word_embeddings": True}
    config = transformers.LlamaConfig(**sizes | options, pad_token_id=0, bos_token_id=2, eos_token_id=1)
    transformers.LlamaForCausalLM(config).save_pretrained(folder := tempfile.mkdtemp(dir="."))
    return transformers.AutoModelForCausalLM.from_pretrained(folder).train()


def adapted(model=None):
    return peft.get_peft_model(model or pretrained(), lora())


def plain_loop(wrap, make=pretrained, then=lambda model: model):
    model = then(wrap(make())).to("cpu").to(torch.float32)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3, eps=1e-5)
    for step in range(4):
        loss = model(**text(8, 9, step)).loss
        loss.backward()
        yield from (loss, torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0))
        optimizer.step()
        optimizer.zero_grad()
    prompts = {"input_ids": torch.randint(3, VOCABULARY, (2, 4)), "max_new_tokens": 4}
    for options in ({"do_sample": True}, {"num_beams": 3}, {"cache_implementation": "static"}):
        yield model.eval().generate(**prompts, **options)
    model.save_pretrained(folder := tempfile.mkdtemp(dir="."))
    yield dict(transformers.AutoModelForCausalLM.from_pretrained(folder).state_dict())
    if isinstance(model, peft.PeftModel):
        merged = model.merge_and_unload()
        yield merged(**text(8, 9, 0)).loss
        merged.save_pretrained(folder := tempfile.mkdtemp(dir="."))
        yield dict(transformers.AutoModelForCausalLM.from_pretrained(folder).state_dict())


def grpo_trainer(wrap, **options):
    def reward(completion_ids, **_):
        return [float(sum(ids) % 5) for ids in completion_ids]

    data = datasets.Dataset.from_dict({"prompt": sentences()})
    settings = trl.GRPOConfig(**arguments(max_steps=4), num_generations=2, max_completion_length=4, beta=0.1)
    trainer = trl.GRPOTrainer(
        wrap(pretrained()), reward, settings, train_dataset=data, processing_class=tokenizer(), **options
    )
    trainer.train()
    yield [[entry[key] for key in ("loss", "reward", "kl")] for entry in trainer.state.log_history[:-1]]


class Tuned(lightning.LightningModule):
    def __init__(self, model):
        super().__init__()
        self.model, self.losses = model, []

    def training_step(self, batch, index):
        loss = self.model(**batch).loss
        self.losses.append(loss.item())
        return loss

    validation_step = training_step

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 1e-3, eps=1e-5)


def lightning_trainer(wrap, make, is_inside):
    """It validates first, and resumes for a second epoch."""
    loader, checkpoint = DataLoader([text(8, 9, seed) for seed in range(3)], batch_size=None), None
    for epochs in (1, 2):
        module = Tuned(wrap(make())) if is_inside else wrap(Tuned(make()))
        trainer = lightning.Trainer(
            max_epochs=epochs,
            gradient_clip_val=0.5,
            logger=False,
            enable_progress_bar=False,
            default_root_dir=tempfile.mkdtemp(dir="."),
        )
        trainer.fit(module, loader, loader, ckpt_path=checkpoint)
        checkpoint = trainer.checkpoint_callback.best_model_path
        yield from (module.losses, torch.load(checkpoint)["state_dict"])


def dpo_with_reference(wrap):
    return scripts.dpo_trainer(wrap, pretrained, ref_model=wrap(pretrained()))


def case(script, **options):
    return functools.partial(script, **options)


CASES = {
    "loop": plain_loop,
    "loop, adapter before": case(plain_loop, make=adapted),
    "loop, adapter after": case(plain_loop, then=adapted),
    "trainer": case(scripts.transformers_trainer, make=pretrained),
    "trainer, adapter": case(scripts.transformers_trainer, make=adapted),
    "sft": case(scripts.sft_trainer, make=pretrained, adapter=None),
    "sft, adapter": case(scripts.sft_trainer, make=pretrained),
    "dpo": case(scripts.dpo_trainer, make=pretrained),
    "dpo, placed reference": dpo_with_reference,
    "dpo, adapter": lambda wrap: scripts.dpo_trainer(wrap, pretrained, peft_config=lora()),
    "grpo": grpo_trainer,
    "grpo, adapter": lambda wrap: grpo_trainer(wrap, peft_config=lora()),
    "lightning": case(lightning_trainer, make=pretrained, is_inside=False),
    "lightning, adapter": case(lightning_trainer, make=adapted, is_inside=True),
    "accelerate": case(scripts.accelerate_loop, make=pretrained, rate=0.01),
    "accelerate, adapter": case(scripts.accelerate_loop, make=adapted),
}


@pytest.mark.parametrize("name", CASES)
def test_library(name, monkeypatch):
    hosts = HOSTS[:2] if list(CASES).index(name) % 3 == 2 else HOSTS
    models, counters, totals, sizes = [], [], [], []

    def watched(wrap, model):
        if remote_devices(wrap(model).parameters()):
            models.append(model)
            counters[:] = counters or [Traffic(cluster_of(model), monkeypatch)]
        return model

    def after_step(*args):
        if models:
            assert len(remote_devices(models[-1].parameters())) == len(hosts) - 1
            totals.append(counters[0].tensor_bytes)
            sizes.append(sum(each.nbytes for each in models[-1].parameters() if remote_devices([each])))

    with register_optimizer_step_post_hook(after_step):
        explanations = assert_same_script(
            lambda wrap: CASES[name](functools.partial(watched, wrap)),
            {"microbatches": 2},
            None,
            1e-4,
            hosts=hosts,
        )
    steps = sorted(after - before for before, after in itertools.pairwise(totals))
    for explanation in explanations:
        assert explanation.native_share == 1 and explanation.stages > len(hosts)
        assert explanation.microbatches > 1
    assert steps[len(steps) // 2] < min(
        sizes
    )  # the usual step, which neither saves nor loads, moves no weights


@pytest.mark.parametrize("name", CASES)
def test_library_with_replicas(name):
    """Each library meets both layouts, of which the second has a replicated and a single stage."""
    replicas = [[2], [2, 1]][list(CASES).index(name) % 2]
    layout, hosts = {"stages": len(replicas), "replicas": replicas}, HOSTS[: sum(replicas)]
    trained = assert_same_script(CASES[name], layout, None, 1e-4, hosts=hosts)[-1]
    assert trained.native_share == 1 and (trained.stages, trained.replicas) == (len(replicas), 2)


def with_random_adapters():
    settings = lora()
    settings.init_lora_weights = False
    return peft.get_peft_model(pretrained(), settings)


@pytest.mark.parametrize(
    ("make", "trainer"),
    [
        (pretrained, sft_trainer),
        (with_random_adapters, defaults.dpo_trainer),
        (pretrained, defaults.grpo_trainers()),
    ],
    ids=["sft", "dpo", "grpo"],
)
def test_trls_defaults(make, trainer):
    assert_trl_trains_on_two_stages(make, trainer, steps=2, hosts=HOSTS[:2])


@pytest.mark.parametrize("converted", ["whole", "blocks", "nothing"])
def test_transformers_checkpointing_repeats_dropout(converted):
    gradients = []
    for reentrant in (None, False, True):
        torch.manual_seed(0)
        model = pretrained(attention_dropout=0.3, use_cache=False)
        hooked = {
            "whole": [],
            "blocks": [model.model.norm],
            "nothing": [each.mlp for each in model.model.layers],
        }
        for module in hooked[converted]:
            module.register_forward_hook(lambda *args: None)
        millrace.parallelize(model, hosts=HOSTS)
        if reentrant is not None:
            model.gradient_checkpointing_enable({"use_reentrant": reentrant})
        model(**text(8, 9, 0)).loss.backward()
        gradients.append([each.grad for each in model.parameters()])
        assert len(remote_devices(gradients[-1])) == 2
        assert (millrace.explain(model).native_share > 0.9) == (converted != "nothing")
        millrace.release(model)
    torch.testing.assert_close(gradients[1:], gradients[:1] * 2)


@pytest.mark.parametrize("reads_logits", [False, True])
def test_neither_the_cache_nor_logits_nor_weights_cross_a_link(reads_logits):
    samples, length, vocabulary = 16, 64, 1000
    model = millrace.parallelize(pretrained(vocab_size=vocabulary), hosts=HOSTS)
    optimizer, totals = torch.optim.AdamW(model.parameters()), []
    for step in range(4):
        output = model(**text(samples, length, step))
        (output.logits.sin().mean() if reads_logits else output.loss).backward()
        optimizer.step()
        optimizer.zero_grad()
        totals.append(socket_bytes())
    with torch.no_grad():
        for _ in range(2):
            before = socket_bytes()
            assert model.eval()(**text(samples, length, 0)).logits.isfinite().all()
    evaluated = socket_bytes() - before
    millrace.release(model)
    boundaries = 4 * (4 * samples * length * WIDTH)  # activations and gradients, out and back
    assert boundaries < totals[-1] - totals[-2] < 1.2 * boundaries
    assert evaluated < 1.2 * boundaries / 2


def test_under_millrace_run():
    command = [os.environ["MILLRACE"], "run", "--processes", "3", __file__]
    result = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert result.returncode == 0, result.stderr
    assert result.stdout.count("localhost (process 2): model.layers") >= 2, result.stdout


if __name__ == "__main__":
    for name in ("sft, adapter", "lightning"):
        assert_same_script(CASES[name], None, None, 1e-4)
