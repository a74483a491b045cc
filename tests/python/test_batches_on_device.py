"""Batches that are on the mock device stay there. The references are PyTorch's on the CPU."""

import copy
import os
import subprocess

import architectures
import mock_device
import pytest
import torch
from torch import nn
from torchrun import torchrun
from training import DATA_PARALLEL, TWO_STAGES, assert_same_weights, mlp, points, sgd, train_eagerly

import millrace
from millrace._script.devices import moved
from millrace._training.data.data import Batches

DEVICE = f"{mock_device.NAME}:0"
ONE_RANK = {"workers": 1, "microbatches": 2}
BATCHES = [points(64, seed) for seed in range(4)]
INPUT_BYTES = BATCHES[0][0].nbytes


def weighted_loss():
    """Its denominator depends on the targets and on a constant."""
    return nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 5.0], dtype=torch.float64))


def trainer_of(model, parallel, device=mock_device.NAME, **options):
    options = {"loss": weighted_loss(), "train": {"device": device, "fallback": "error"}} | options
    return millrace.Trainer(model, sgd(model), parallel=parallel, verbose=False, **options)


def trained_on(batches):
    model = mlp()
    train_eagerly(model, sgd(model), weighted_loss(), batches)
    return model


def refilled(batches):
    """In the same tensors, by work that is only queued."""
    buffers = tuple(map(torch.empty_like, batches[0]))
    for batch in batches:
        yield tuple(buffer.copy_(tensor) for buffer, tensor in zip(buffers, batch, strict=True))


def counts_of(call, *arguments):
    mock_device.take_counts()
    call(*arguments)
    return mock_device.take_counts()


def counts_per_pass(call, batches):
    """Of one pass over the batches, out of three. What a call does only once, such as saving, cancels out."""
    return counts_of(call, batches * 2) - counts_of(call, batches)


def check_trainer(parallel):
    model, there = mlp(), moved(BATCHES, DEVICE)
    with trainer_of(model, parallel) as trainer:
        for call in (
            lambda batches: trainer.fit(refilled(batches)),
            lambda batches: [trainer.step(batch) for batch in refilled(batches)],
            trainer.evaluate,
            lambda batches: [trainer.predict(inputs) for inputs, _ in batches],
        ):
            call(there)  # converts
            found, from_host = counts_per_pass(call, there), counts_per_pass(call, BATCHES)
            assert found["host_waits"] <= from_host["host_waits"], (found, from_host)
            assert found["bytes_to_host"] == from_host["bytes_to_host"], (found, from_host)
            assert found["bytes_to_device"] < INPUT_BYTES <= from_host["bytes_to_device"], (found, from_host)
        assert trainer.evaluate(there)["loss"] == pytest.approx(trainer.evaluate(BATCHES)["loss"], abs=1e-12)
    assert_same_weights(model, trained_on(BATCHES * 14))


def check_mixed_places():
    batches = [(inputs.to(DEVICE), target) for inputs, target in BATCHES[:2]]
    batches += [(inputs, target.to(DEVICE)) for inputs, target in BATCHES[2:]]
    for device in (mock_device.NAME, "cpu"):
        with trainer_of(model := mlp(), ONE_RANK, device) as trainer:
            trainer.fit(batches)
        assert_same_weights(model, trained_on(BATCHES))


def check_padded_tokens():
    case = architectures.llama()
    case.model.double()
    batches = [case.batch(4, 12, seed) for seed in range(2)]
    expected = copy.deepcopy(case.model)
    train_eagerly(expected, sgd(expected), case.loss, batches)
    for device, assignment in [
        (mock_device.NAME, "in-order"),
        (mock_device.NAME, "balanced"),
        ("cpu", "in-order"),
    ]:
        model, parallel = copy.deepcopy(case.model), ONE_RANK | {"assignment": assignment}
        with trainer_of(model, parallel, device, loss=case.loss) as trainer:
            trainer.fit(moved(batches, DEVICE))
        assert_same_weights(model, expected, 1e-5)  # Transformers computes the loss in float32


class WithLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers, self.loss = mlp(), weighted_loss()

    def forward(self, inputs, target):
        return self.loss(self.layers(inputs), target)


def check_parallelize():
    model, there = WithLoss().to(DEVICE), moved(BATCHES, DEVICE)
    optimizer = sgd(model)
    millrace.parallelize(model, parallel=ONE_RANK, train={"fallback": "error"}, verbose=False)

    def train():
        for batch in refilled(there):
            optimizer.zero_grad()
            model(*batch).backward()
            optimizer.step()

    train()
    counts = counts_of(train)
    assert counts["host_waits"] == counts["bytes_to_host"] == counts["bytes_to_device"] == 0, counts
    assert millrace.explain(model).native_share == 1
    millrace.release(model)
    assert_same_weights(model.layers.cpu(), trained_on(BATCHES * 2))


def check_event_is_needed():
    """Batches from the host do without it, so the race concerns the batch."""
    there = moved(BATCHES, DEVICE)
    with trainer_of(mlp(), ONE_RANK) as trainer:
        trainer.fit(BATCHES)
        with mock_device.ignoring_stream_waits():
            trainer.fit(BATCHES)
            with pytest.raises((millrace.Error, RuntimeError), match="stream race"):
                trainer.fit(refilled(there))


def check_positions():
    """A checkpoint holds the digest of a batch whose tensors have been refilled since."""

    def state(batches):
        position = Batches(refilled(batches), None, None, None, None).position
        list(position.batches(0, 0))
        return position.state(0, 2)

    assert state(moved(BATCHES, DEVICE)) == state(BATCHES) != state(BATCHES[::-1])


def check_one_process():
    for parallel in (ONE_RANK, TWO_STAGES, DATA_PARALLEL):  # rank 1 has another device than the batch
        check_trainer(parallel)
    check_mixed_places()
    check_padded_tokens()
    check_parallelize()
    check_positions()
    check_event_is_needed()


def check_launched(rank):
    """Process 1 runs some rows of process 0, beside its own."""
    rows = slice(40, None) if rank else slice(40)
    own = moved([(inputs[rows], target[rows]) for inputs, target in BATCHES], f"{mock_device.NAME}:{rank}")
    parallel = DATA_PARALLEL | {"microbatches": 1}
    with trainer_of(model := mlp(), parallel, batches="local") as trainer:
        trainer.fit(refilled(own))
        found, from_host = (counts_per_pass(trainer.fit, data) for data in (own, moved(own, "cpu")))
    assert_same_weights(model, trained_on(BATCHES * 7))
    # Down go only the rows for the other process, and each step's denominator.
    sent = 0 if rank else sum(tensor[32:40].nbytes for tensor in BATCHES[0])
    assert found["bytes_to_host"] - from_host["bytes_to_host"] == len(own) * (sent + 8), (found, from_host)
    with trainer_of(model := mlp(), parallel) as trainer:
        trainer.step(moved(BATCHES[0], DEVICE))
        trainer.fit(iter(moved(BATCHES[1:], DEVICE)))
    assert_same_weights(model, trained_on(BATCHES))


def test_one_process():
    mock_device.run(check_one_process)


def test_under_a_launcher():
    command = [*torchrun(), "--standalone", "--local-addr=127.0.0.1"]
    subprocess.run([*command, "--nproc-per-node=2", __file__], check=True, timeout=600)


if __name__ == "__main__":
    mock_device.load()
    check_launched(int(os.environ["RANK"]))
