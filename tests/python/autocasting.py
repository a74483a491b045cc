"""Measures a parallelized model under autocast, and PyTorch itself, by their distance from float64."""

import copy
import tempfile
import warnings

import torch
from architectures import VOCABULARY
from parallelizing import STRICT
from torch.utils import _pytree as pytree
from training import eager_loss

import millrace

PIPELINE = {"stages": 2, "microbatches": 2}


def onednn_runs(architecture):
    """Whether PyTorch can run it in bfloat16 with oneDNN. Its LSTM raises on processors without that type."""
    return architecture != "lstm" or torch.ops.mkldnn._is_mkldnn_bf16_supported()


def gradient(model):
    return torch.cat([p.grad.cpu().double().flatten() for p in model.parameters() if p.grad is not None])


def assert_as_exact(ours, theirs, exact):
    ours, theirs = (float((each - exact).norm() / exact.norm()) for each in (ours, theirs))
    assert 0 < ours <= 2 * theirs < 0.5, (ours, theirs)


def assert_trains_as_pytorch(case, dtype=torch.bfloat16, device="cpu", outside=True, **options):
    """Over several batches, because in one a ReLU that rounding flips can decide. Returns the explanation.

    With `outside`, the script turns autocast on. float16 gets a loss scale.
    """
    exact, theirs, ours = copy.deepcopy(case.model).double(), *(copy.deepcopy(case.model) for _ in range(2))
    theirs.to(device), ours.to(device)
    millrace.parallelize(ours, **{"parallel": PIPELINE, "train": STRICT, "verbose": False} | options)
    scale, gradients = 1024 if dtype == torch.float16 else 1, []
    for seed in range(4):
        batch, losses = case.batch(4 + seed % 2, 7, seed), []
        wide = pytree.tree_map_only(torch.Tensor, lambda t: t.double() if t.is_floating_point() else t, batch)
        batch = pytree.tree_map_only(torch.Tensor, lambda t: t.to(device), batch)
        for model in (exact, theirs, ours):
            model.zero_grad()
            with torch.autocast(device, dtype, enabled=outside):
                losses.append(eager_loss(model, case.loss, wide if model is exact else batch))
            (losses[-1] * scale).backward()
        assert losses[2].dtype == losses[1].dtype
        torch.testing.assert_close(losses[2].cpu(), losses[1].cpu(), rtol=2 * torch.finfo(dtype).eps, atol=0)
        gradients.append(torch.stack([gradient(model) for model in (ours, theirs, exact)]))
    assert_as_exact(*torch.cat(gradients, 1))
    explanation = millrace.explain(ours)
    millrace.release(ours)
    return explanation


def tokenizer():
    import tokenizers
    import transformers

    vocabulary = {f"w{index}": index for index in range(VOCABULARY)}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "w2"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="w0", eos_token="w1")


def sentences():
    rows = (torch.randint(3, VOCABULARY, (int(length),)) for length in torch.randint(3, 12, (42,)))
    return ["".join(f" w{index}" for index in row) + " " for row in rows]


def sft_trainer(model, **arguments):
    import datasets
    import trl

    data = datasets.Dataset.from_dict({"text": sentences()})
    return trl.SFTTrainer(model, trl.SFTConfig(**arguments), train_dataset=data, processing_class=tokenizer())


def assert_trl_trains_on_two_stages(make_model, make_trainer, steps, hosts=None):
    """`make_trainer(model, **arguments)` keeps TRL's default precision and checkpointing.

    The learning rate is 0, so that all runs have the same weights in each step. Two `hosts` give
    three stages, because the first keeps both ends.
    """
    import transformers

    class Gradients(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, *args, model, **kwargs):
            found[-1].append(gradient(model))

    found = []
    for side in ("ours", "theirs", "exact"):
        torch.manual_seed(0)
        model = make_model()
        if side == "ours":
            layout = {"hosts": hosts} if hosts else {"parallel": {"stages": 2}}
            parallel = millrace.parallelize(model, **layout, verbose=False)
        arguments = {"output_dir": tempfile.mkdtemp(dir="."), "max_steps": steps, "learning_rate": 0.0}
        arguments |= {"use_cpu": True, "report_to": [], "disable_tqdm": True, "save_strategy": "no"}
        arguments |= {"max_grad_norm": 0.0} | ({"bf16": False} if side == "exact" else {})
        trainer = make_trainer(model.double() if side == "exact" else model, **arguments)
        assert trainer.args.gradient_checkpointing and trainer.args.bf16 == (side != "exact")
        trainer.add_callback(Gradients())
        found.append([])
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "millrace.*runs in Python")  # GRPO generates
            trainer.train()
    assert len(found[0]) == steps
    for gradients in zip(*found, strict=True):
        assert_as_exact(*gradients)
    explanation = millrace.explain(parallel)
    millrace.release(parallel)
    assert explanation.stages == 2 + bool(hosts) and explanation.native_share >= 0.9, explanation
