"""A converted language model whose logits are large enough to be computed in chunks."""

import functools

import torch
from training import TiedModel, assert_same_weights, flat, sgd, token_loss, train_eagerly

import millrace

VOCABULARY = 8200
TOKENS, LABELS = torch.randint(VOCABULARY, (2, 16, 128), generator=torch.Generator().manual_seed(0))
LABELS[:, :3] = -100
BATCHES = [(TOKENS, LABELS)] * 2


def language_model():
    return TiedModel(vocabulary=VOCABULARY).float()


@functools.cache
def trained(schedule, recompute="none"):
    model = language_model()
    parallel = {"workers": 1, "microbatches": 2, "schedule": schedule, "recompute": recompute}
    with millrace.Trainer(model, sgd(model), loss=token_loss, parallel=parallel) as trainer:
        for batch in BATCHES:
            trainer.step(batch)
    return model


def test_matches_eager_pytorch_with_and_without_chunks():
    expected = language_model()
    train_eagerly(expected, sgd(expected), token_loss, BATCHES)
    for schedule in ("1f1b", "gpipe"):
        assert_same_weights(trained(schedule), expected, tolerance=1e-5)  # float32, two steps


def test_only_1f1b_uses_chunks():
    """Nothing else makes the two schedules round differently."""
    assert not torch.equal(flat(trained("1f1b")), flat(trained("gpipe")))


def test_recomputation_changes_no_bits():
    for recompute in ("layer", "stage"):
        assert torch.equal(flat(trained("1f1b", recompute)), flat(trained("1f1b")))
