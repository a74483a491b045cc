"""Further conversions under every method, and libraries' models that do not convert whole."""

import copy
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import transformers
from safetensors.torch import save_model
from test_trainer_fallback import BATCHES as POINTS
from test_trainer_fallback import Branching, batch_wide_loss
from test_trainer_variants import BATCHES, FORBIDDEN, ByLength, ReadsWhenLong, trained, trainer_of
from torch import nn
from torch.nn.functional import cross_entropy
from training import (
    TWO_STAGES,
    assert_same_weights,
    assert_steps_match,
    mlp,
    on_meta,
    sgd,
    token_loss,
    train_eagerly,
)

import millrace

pytestmark = pytest.mark.filterwarnings("ignore:millrace.*(in Python|in PyTorch)")


@pytest.mark.parametrize(
    "parallel",
    [
        {"replicas": 2, "shard": "zero-3"},
        {"workers": 2, "stages": 1, "split": "tensor", "split_parts": 2},
        {"workers": 1, "schedule": "pipedream"},
        TWO_STAGES | {"recompute": "layer"},
    ],
    ids=str,
)
def test_further_conversions_under_other_methods(parallel):
    model = ByLength()
    model.blocks[1].append(nn.Linear(6, 6).double())  # for tensor parallelism
    expected = trained(copy.deepcopy(model), BATCHES)
    with trainer_of(
        model, parallel=parallel, train=FORBIDDEN | {"checkpoint_every_steps": 1, "keep_checkpoints": 0}
    ) as trainer:
        trainer.fit(BATCHES, BATCHES)
    assert len(list(trainer.run_dir.glob("checkpoints/step-*"))) >= len(BATCHES)
    assert_same_weights(model, expected)


def test_further_conversions_on_the_meta_device():
    save_model(ByLength(), "model.safetensors")
    with trainer_of(on_meta(ByLength), parallel=TWO_STAGES, weights="model.safetensors") as trainer:
        trainer.fit(BATCHES)
        torch.testing.assert_close(trainer.state_dict(), trained(ByLength(), BATCHES).state_dict())


def under_a_launcher():
    model = ByLength()
    with trainer_of(model, parallel=TWO_STAGES) as trainer:
        trainer.fit(BATCHES, BATCHES)
        for batch in BATCHES[:3]:
            trainer.step(batch)
        losses = [trainer.evaluate(BATCHES[::order])["loss"] for order in (1, -1)]
    assert losses[0] == pytest.approx(losses[1])
    assert_same_weights(model, trained(ByLength(), BATCHES + BATCHES[:3]))
    with pytest.raises(millrace.Error, match=r"item.*under a launcher"):
        trainer_of(ReadsWhenLong()).step(BATCHES[1])


def test_further_conversions_under_a_launcher():
    command = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--local-addr=127.0.0.1",
        "--nproc-per-node=2",
    ]
    subprocess.run([*command, Path(__file__)], check=True, timeout=300)


def test_a_batch_wide_loss_in_two_processes():
    assert_steps_match(mlp(), batch_wide_loss, POINTS, parallel=TWO_STAGES, processes=2)


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("name", ["RMSprop", "Adagrad", "LBFGS"])
def test_the_optimizer_keeps_its_state_when_the_run_goes_over_to_python(name, live):
    model, expected = ReadsWhenLong(), ReadsWhenLong()
    settings = {"lr": 0.01} | ({"max_iter": 2} if name == "LBFGS" else {})
    ours, theirs = (getattr(torch.optim, name)(each.parameters(), **settings) for each in (model, expected))
    for tokens, labels in BATCHES[:3]:

        def closure(tokens=tokens, labels=labels):
            theirs.zero_grad()
            (loss := token_loss(expected(tokens), labels)).backward()
            return loss

        theirs.step(closure)
    with millrace.Trainer(model, ours, loss=token_loss, parallel=TWO_STAGES, live=live) as trainer:
        trainer.fit(iter(BATCHES[:3]))
    assert_same_weights(model, expected)


@pytest.mark.parametrize("parallel", [TWO_STAGES, None], ids=str)
def test_lists_of_unequal_images_and_of_dicts(parallel):
    class Pooling(nn.Sequential):
        def forward(self, images):
            return self[1](torch.stack([self[0](image).mean((1, 2)) for image in images]))

    def loss(output, targets):
        return (output - torch.stack([each["boxes"].mean(0) for each in targets])).square().mean()

    torch.manual_seed(0)
    batches = [
        (
            ([torch.randn(3, size, 5).double() for size in sizes],),
            [{"boxes": torch.rand(size, 3).double()} for size in sizes],
        )
        for sizes in ([4, 5, 6], [7, 3], [3, 8, 4, 5])
    ]
    model = Pooling(nn.Conv2d(3, 4, 2), mlp()).double()
    expected = copy.deepcopy(model)
    train_eagerly(expected, sgd(expected), loss, batches)
    with millrace.Trainer(model, sgd(model), loss=loss, parallel=parallel) as trainer:
        assert trainer.fit(batches).samples == 9
        found = trainer.evaluate(batches)["loss"]
    assert_same_weights(model, expected)
    assert found == pytest.approx(sum(loss(expected(*x), y).item() * len(y) for x, y in batches) / 9)


def test_a_compiled_model_with_a_lazy_layer():
    model, expected = Branching(), Branching()
    for each in (model, expected):
        each.body[0] = nn.LazyLinear(8, dtype=torch.float64)
    torch.manual_seed(1)
    train_eagerly(expected, sgd(expected), cross_entropy, POINTS)
    torch.manual_seed(1)
    with millrace.Trainer(
        torch.compile(model), sgd(model), loss=cross_entropy, parallel=TWO_STAGES
    ) as trainer:
        trainer.fit(POINTS)
    assert_same_weights(model, expected)


def test_layerdrop_and_specaugment_on_two_stages():
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 4, "num_attention_heads": 2}
    front = {"conv_dim": [8, 8], "conv_stride": [5, 4], "conv_kernel": [10, 4], "num_conv_pos_embeddings": 8}
    torch.manual_seed(0)
    start = transformers.Wav2Vec2ForCTC(transformers.Wav2Vec2Config(**sizes, **front)).eval()
    batches = [
        {"input_values": torch.randn(4, 900 + 50 * i), "labels": torch.randint(1, 32, (4, 6))}
        for i in range(4)
    ]

    def run(epochs, **options):
        model = copy.deepcopy(start)
        with millrace.Trainer(
            model, torch.optim.AdamW(model.parameters()), parallel=TWO_STAGES, **options
        ) as trainer:
            trainer.fit(batches, batches[:1], epochs=epochs)
            ran = millrace.explain(trainer)
            assert "resume" not in options or trainer.verify(batches[0])
            trainer.export_weights("tuned")
        assert ran.stages == 2
        assert ran.native_share >= 0.5
        return model

    unbroken = run(2, run_dir="run")
    run(2, resume=min(Path("run/checkpoints").glob("step-*")), run_dir="again")
    assert_same_weights(transformers.Wav2Vec2ForCTC.from_pretrained("tuned"), unbroken, tolerance=0)


if __name__ == "__main__":
    under_a_launcher()
