"""Cases that every process of a launcher runs. Each compares its results with PyTorch in one process."""

import contextlib
import copy
import io
import itertools
import json
import os
import random
import re
import statistics
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import (
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    TensorDataset,
    WeightedRandomSampler,
    default_collate,
)
from torchrun import torchrun
from training import TiedModel, assert_same_weights, mlp, points, sgd, token_batch, token_loss, train_eagerly

import millrace

RANK, SIZE = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
REPLICAS = {"plan": "data-parallel", "microbatches": 1, "timeout_s": 300}
PIPELINES = {"stages": 2, "replicas": SIZE // 2, "microbatches": 2, "schedule": "1f1b"}
WIDTH, ROWS, STEPS = 2048, 16, 6
DIRECT_PEERS = 3  # of process 0; the others use its control connections


def launch(processes, *cases):
    command = [*torchrun(), "--standalone", "--local-addr=127.0.0.1"]
    command += [f"--nproc-per-node={processes}", __file__, *(case.__name__ for case in cases)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stderr


class Logged(Dataset):
    def __init__(self, *tensors):
        self.tensors, self.read = tensors, []

    def __len__(self):
        return len(self.tensors[0])

    def __getitem__(self, index):
        self.read.append(index)
        return tuple(tensor[index] for tensor in self.tensors)


def trainer_of(model, loss=F.cross_entropy, parallel=REPLICAS, verbose=False, **options):
    return millrace.Trainer(model, sgd(model), loss=loss, parallel=parallel, verbose=verbose, **options)


def joined(shards):
    return tuple(map(torch.cat, zip(*(shard for shard in shards if shard is not None), strict=True)))


def assert_trained_on(model, expected, loss, batches):
    train_eagerly(expected, sgd(expected), loss, batches)
    assert_same_weights(model, expected)


def counted(trainer, key):
    processes = json.loads((trainer.run_dir / "counters.json").read_text())["processes"]
    assert len(processes) == SIZE
    return [each[key] for each in processes]


def traffic():
    """A replica's rows are several times its gradient, so moving them shows."""
    torch.manual_seed(0)
    count = ROWS * SIZE * STEPS
    data = Logged(torch.randn(count, WIDTH).double() / 50, torch.randint(3, (count,)))
    expected = nn.Linear(WIDTH, 3).double()
    model = copy.deepcopy(expected)
    model.bias.data += RANK
    batches = list(DataLoader(data, ROWS * SIZE))
    own_bytes = STEPS * ROWS * WIDTH * 8
    sampled = DataLoader(data, ROWS, sampler=DistributedSampler(data, SIZE, RANK, shuffle=False))
    with trainer_of(model) as trainer:
        for loader in (DataLoader(data, ROWS * SIZE), sampled):
            trainer.fit(loader)
            if loader is not sampled:
                assert data.read[-STEPS * ROWS :] == [i for i in range(count) if i // ROWS % SIZE == RANK]
            for direction in ("sent", "received") * (RANK == 0):
                moved = counted(trainer, f"tensor_bytes_{direction}")
                assert 0 < moved[0] <= 1.2 * statistics.median(moved), moved
                assert max(moved) < own_bytes, moved
        trainer.fit(iter(batches))  # only process 0 reads it
        if RANK == 0:
            for received in counted(trainer, "tensor_bytes_received")[1:]:
                assert own_bytes < received < 2 * own_bytes
            threads = counted(trainer, "threads")
            assert threads[0] <= threads[1] + 2 * DIRECT_PEERS, threads
    assert_trained_on(model, expected, F.cross_entropy, batches * 3)


def seed_all(seed):
    torch.manual_seed(seed)
    random.seed(seed)


def mixup(samples):
    (inputs, target), share = default_collate(samples), random.random()
    return share * inputs + (1 - share) * inputs[torch.randperm(len(inputs))], target


def collated_traffic():
    """The processes are seeded differently, and train on the batches that PyTorch gives process 0."""
    torch.manual_seed(0)
    count = ROWS * SIZE * STEPS
    data = TensorDataset(torch.randn(count, WIDTH).double() / 50, torch.randint(3, (count,)))
    expected = nn.Linear(WIDTH, 3).double()
    model, batches = copy.deepcopy(expected), []
    weighted = WeightedRandomSampler(range(1, count + 1), count)
    with trainer_of(model) as trainer:
        for options in (
            {"shuffle": True},
            {"sampler": weighted, "num_workers": 1, "persistent_workers": True},
        ):
            loader, twin = (DataLoader(data, ROWS * SIZE, collate_fn=mixup, **options) for _ in range(2))
            seed_all(0)
            batches += [*twin, *twin]
            seed_all(RANK)
            trainer.fit(loader, epochs=2)
            for direction in ("sent", "received") * (RANK == 0):
                moved = counted(trainer, f"tensor_bytes_{direction}")
                assert 0 < moved[0] <= 1.2 * statistics.median(moved), moved
                assert max(moved) < 2 * STEPS * ROWS * WIDTH * 8, moved
    assert RANK == 0 or random.random() == random.Random(RANK).random()
    assert_trained_on(model, expected, F.cross_entropy, batches)


def refuses_the_data():
    return pytest.raises(millrace.Error, match=r'batches="local"|another process stopped')


def unequal_copies():
    """Process 0's batch counts where another process cannot collate it. A different one raises."""
    inputs, target = points(32)

    def shifting(indices):
        return inputs[indices] + RANK * (17 in indices), target[indices]

    def failing(indices):
        if RANK == 1 and 9 in indices:
            raise OSError("not on this host")
        return inputs[indices], target[indices]

    model = mlp()
    with trainer_of(model) as trainer:
        trainer.fit(DataLoader(range(32), 8, collate_fn=failing), epochs=2)
        assert_trained_on(model, mlp(), F.cross_entropy, [*DataLoader(TensorDataset(inputs, target), 8)] * 2)
        with refuses_the_data():
            trainer.fit(DataLoader(range(32), 8, collate_fn=shifting), epochs=2)


def padded(shards):
    """Without changing the loss of a model that treats each position alone."""
    shards = [shard for shard in shards if shard is not None]
    length = max(tokens.shape[1] for tokens, _ in shards)
    return joined(
        (
            F.pad(tokens, (0, length - tokens.shape[1])),
            F.pad(labels, (0, length - labels.shape[1]), value=-100),
        )
        for tokens, labels in shards
    )


def uneven_shards():
    """They differ in samples, length and valid targets, and process 0's ends first."""
    shards = [
        [
            token_batch(3 + (rank + step) % 2, 5 + rank * (step % 2), 10 * rank + step)
            for step in range(2 + rank)
        ]
        for rank in range(SIZE)
    ]
    batches = list(map(padded, itertools.zip_longest(*shards)))
    model, expected = TiedModel(), TiedModel()
    losses = train_eagerly(expected, sgd(expected), token_loss, [*batches, batches[1]])
    with trainer_of(model, token_loss, PIPELINES, batches="local") as trainer:
        trainer.fit(iter(shards[RANK]))
        assert trainer.global_step == len(batches)
        assert trainer.step(shards[RANK][1]) == pytest.approx(losses[-1], abs=1e-10)
        tokens, labels = padded(itertools.chain(*shards[1:]))
        loss = trainer.evaluate(shards[RANK] if RANK else [])["loss"]
        assert loss == pytest.approx(token_loss(expected(tokens), labels).item(), abs=1e-10)
    assert_same_weights(model, expected)


def shuffled_order():
    """Process 0's generator decides. The last batch has fewer samples than there are processes."""
    data = TensorDataset(*token_batch(21, 4, 0))
    model, expected = TiedModel(), TiedModel()
    test = DataLoader(data, 2, sampler=DistributedSampler(data, SIZE, RANK))
    loaders = [
        DataLoader(data, 10, True, generator=torch.Generator().manual_seed(seed)) for seed in (RANK, 0)
    ]
    with trainer_of(model, token_loss, PIPELINES) as trainer:
        trainer.fit(loaders[0], epochs=2)
        loss = trainer.evaluate(test)["loss"]
    assert_trained_on(model, expected, token_loss, [*loaders[1], *loaders[1]])
    assert loss == pytest.approx(token_loss(expected(data.tensors[0]), data.tensors[1]).item(), abs=1e-10)


def differing_data():
    model, loader = mlp(), DataLoader(TensorDataset(*points(20, seed=RANK)), 8)
    with refuses_the_data(), trainer_of(mlp()) as trainer:
        trainer.fit(loader)
    with trainer_of(model, batches="process-0") as trainer:
        trainer.fit(loader)
    assert_trained_on(model, mlp(), F.cross_entropy, DataLoader(TensorDataset(*points(20)), 8))


def tokenizer(side="right"):
    import tokenizers
    import transformers

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"pad": 0, "mask": 1}, "pad"))
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, pad_token="pad", mask_token="mask", padding_side=side
    )


class Pooled(nn.Module):
    """Its loss depends on the amount of padding."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embedding, self.head = nn.Embedding(32, 4).double(), nn.Linear(4, 3).double()

    def forward(self, input_ids, attention_mask, labels):
        return F.cross_entropy(self.head(self.embedding(input_ids).sum(1).tanh()), labels)


def collators():
    from transformers import DataCollatorWithPadding

    samples = [{"input_ids": [2 + i] * (2 + i % 11), "label": i % 3} for i in range(26)]
    pad, model, expected = DataCollatorWithPadding(tokenizer()), Pooled(), Pooled()
    optimizer, output = sgd(expected), io.StringIO()
    with contextlib.redirect_stdout(output), trainer_of(model, None, verbose=2) as trainer:
        for collate in (pad, lambda rows: pad(rows[::-1])):
            loader = DataLoader(samples, 8, collate_fn=collate)
            trainer.fit(loader)
            for batch in loader:
                optimizer.zero_grad()
                expected(**batch).backward()
                optimizer.step()
    assert not re.search("process 0 (reads|sent)", output.getvalue())
    assert_same_weights(model, expected)


def copies_across_conversions_and_a_resume():
    def collate(samples):
        inputs, target = mixup(samples)
        return (inputs, len(samples) // 8 + 1), target  # the last batch needs another conversion

    def loader():
        seed_all(0)
        return DataLoader(TensorDataset(*points(35)), 8, True, collate_fn=collate)

    def stop(event):
        if event.step == 2:
            trainer.stop()

    options = {"run_dir": "copied", "resume": "auto", "callbacks": [stop]}
    for model in (Scaled(), Scaled()):
        with trainer_of(model, parallel=PIPELINES, **options) as trainer:
            trainer.fit(loader(), epochs=2)
    expected, batches = Scaled(), loader()
    assert_trained_on(model, expected, F.cross_entropy, [*batches, *batches])


def rounds_without_flush():
    """Segments that end within a round send the rows that were read ahead to other replicas."""
    parallel = {"stages": 2, "replicas": [SIZE - 1, 1], "schedule": "pipedream", "plan": "equal-layers"}
    models = {"global": mlp(), "process-0": mlp()}
    for batches, model in models.items():
        with trainer_of(
            model, parallel=parallel, batches=batches, train={"checkpoint_every_steps": 4}
        ) as trainer:
            trainer.fit(TensorDataset(*points(90)), batch_size=8)
            assert trainer.global_step == 12
    assert_same_weights(*models.values(), tolerance=0)


def other_reductions():
    def loss(output, target):
        return F.mse_loss(output, target / target.abs().max())

    shards = [(points(3, rank)[0], points(3, rank + SIZE)[0][:, :3]) for rank in range(SIZE)]
    model = mlp()
    with trainer_of(model, loss, batches="local") as trainer:
        trainer.fit([shards[RANK]] * 2)
    assert_trained_on(model, mlp(), loss, [joined(shards)] * 2)


class Scaled(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = mlp()

    def forward(self, x, scale):
        return self.layers(x * scale)


def variants():
    def scaled(batch, scale):
        return (batch[0], scale), batch[1]

    shards = [points(3, rank) for rank in range(SIZE)]
    model = Scaled()
    with trainer_of(model, batches="local") as trainer:
        trainer.fit([scaled(shards[RANK], scale) for scale in ((2, 3, 4) if RANK else (2, 3))])
        with pytest.raises(millrace.Error, match="no conversion of the model takes both"):
            trainer.step(scaled(shards[RANK], 2 + RANK % 2))
    batches = [scaled(joined(shards), 2), scaled(joined(shards), 3), scaled(joined(shards[1:]), 4)]
    assert_trained_on(model, Scaled(), F.cross_entropy, batches)


class Counting(IterableDataset):
    def __init__(self, rank, fails_at=None):
        self.rank, self.next, self.fails_at, self.restored = rank, 0, fails_at, []

    def __iter__(self):
        while self.next < 4 + self.rank:
            if self.next == self.fails_at:
                raise ValueError("bad record")
            self.next += 1
            yield points(3, 100 * self.rank + self.next)

    def state_dict(self):
        return {"rank": self.rank, "next": self.next}

    def load_state_dict(self, state):
        self.rank, self.next = state["rank"], state["next"]
        self.restored.append(self.next)


def failure_and_resume():
    options = {"batches": "local", "run_dir": "failed", "resume": "auto"}
    with trainer_of(mlp(), **options) as trainer:
        with pytest.raises(ValueError if RANK == 1 else millrace.Error, match=r"bad record|another process"):
            trainer.fit(DataLoader(Counting(RANK, 3 if RANK == 1 else None), None))
        steps = trainer.global_step
    model, stream = mlp(), Counting(RANK)
    with trainer_of(model, **options) as trainer:
        trainer.fit(DataLoader(stream, None))
    assert steps <= 3 and stream.restored[-1] == steps
    batches = map(joined, itertools.zip_longest(*map(Counting, range(SIZE))))
    assert_trained_on(model, mlp(), F.cross_entropy, batches)


def resized():
    """Run it twice, on different numbers of processes. The first run stops within the epoch."""
    data, resumes = TensorDataset(*points(48)), Path("resized/checkpoints").exists()
    loader = DataLoader(data, 8 // SIZE, sampler=DistributedSampler(data, SIZE, RANK))
    model = mlp()
    callbacks = [lambda event: event.step == 2 and trainer.stop()]
    with trainer_of(model, run_dir="resized", resume="auto", callbacks=callbacks) as trainer:
        trainer.fit(loader)
    batches = list(DataLoader(data, 8, sampler=DistributedSampler(data, 1, 0)))
    assert_trained_on(model, mlp(), F.cross_entropy, batches if resumes else batches[:2])


class EveryNth(torch.utils.data.Sampler):
    def __init__(self, count):
        self.count, self.num_replicas, self.rank = count, SIZE, RANK

    def __iter__(self):
        return iter(range(self.rank, self.count, self.num_replicas))

    def __len__(self):
        return self.count // self.num_replicas


def divided_data():
    """A sampler that names its rank is trained whole. Other divided data is refused."""
    data = TensorDataset(*points(16))
    whole, own = list(DataLoader(data, 4)), list(DataLoader(data, 2, sampler=EveryNth(16)))
    model = mlp()
    sampled = DataLoader(data, 2, sampler=list(EveryNth(16)))
    with trainer_of(model) as trainer:
        trainer.fit(iter(whole), whole)
        for use in (trainer.fit, trainer.evaluate):
            for other in (own, iter(own), sampled, whole[: 2 + RANK], [whole[0], own[1]]):
                with refuses_the_data():
                    use(other)
        with refuses_the_data():
            trainer.evaluate(own, metrics={"again": F.cross_entropy})
        seed_all(RANK)
        trainer.evaluate(DataLoader(data, 4, sampler=WeightedRandomSampler(range(1, 17), 16)))
        trainer.fit(DataLoader(data, 4 // SIZE, sampler=EveryNth(16)))
        trainer.fit(iter(whole))
    assert_trained_on(model, mlp(), F.cross_entropy, whole * 3)


def reads_of_the_model():
    """A read that needs the other processes raises, and names the call."""
    model, expected, batches = mlp(), mlp(), [points(8, seed) for seed in range(3)]
    own, optimizer = sgd(model), sgd(expected)
    with millrace.Trainer(model, own, loss=F.cross_entropy, parallel=PIPELINES, verbose=False) as trainer:
        trainer.step(batches[0])
        if RANK == 0:
            with pytest.raises(millrace.Error, match=r"trainer\.gather\(\) in every process"):
                model.state_dict()
        trainer.gather()
        assert_trained_on(model, mlp(), F.cross_entropy, batches[:1])
        trainer.step(batches[1])
        model.load_state_dict(expected.state_dict())
        own.state.clear()
        trainer.fit(batches)
        train_eagerly(expected, optimizer, F.cross_entropy, batches)
        assert_same_weights(model, expected)
        views = model.state_dict()
        trainer.step(batches[0])
        train_eagerly(expected, optimizer, F.cross_entropy, batches[:1])
        torch.testing.assert_close(views, expected.state_dict())


def calls_of_one_process():
    """The others help it to read or save the weights. Any other call raises, and loses no step."""
    model, batches = mlp(), [points(8, seed) for seed in range(4)]
    with trainer_of(model, run_dir="alone") as trainer:
        trainer.step(batches[0])
        if RANK == 1:
            first = mlp()
            first.load_state_dict(trainer.state_dict())
            assert_trained_on(first, mlp(), F.cross_entropy, batches[:1])
        trainer.step(batches[1])
        with pytest.raises(millrace.Error, match="make the same calls"):
            trainer.step(batches[2]) if RANK else trainer.predict(batches[2][0])
        trainer.fit(batches[2:])
        if RANK == 0:
            trainer.save_checkpoint()
            trainer.export_weights("exported")
            state = trainer.state_dict()
            with pytest.raises(millrace.Error, match=r"evaluate\(\) while another called close"):
                trainer.evaluate(batches)
    assert_trained_on(model, mlp(), F.cross_entropy, batches)
    if RANK == 0:
        for found in (state, millrace._native.map_weights("exported")):
            torch.testing.assert_close(dict(found), dict(model.state_dict()))


def exceptions_between_calls():
    """In one process or in all, they lose no step."""
    batches = [points(8, seed) for seed in range(3)]
    for failing in ([1], range(SIZE)):
        model, folder = mlp(), f"failed-{len(failing)}"
        with (
            pytest.raises(ValueError if RANK in failing else millrace.Error, match="bad record"),
            trainer_of(model, parallel=PIPELINES, run_dir=folder) as trainer,
        ):
            for batch in batches:
                trainer.step(batch)
            if RANK in failing:
                raise ValueError("bad record")
            trainer.step(batches[0])
        assert_trained_on(model, mlp(), F.cross_entropy, batches)
        with trainer_of(mlp(), parallel=PIPELINES, run_dir=folder, resume="auto") as trainer:
            assert trainer.global_step == len(batches)


if __name__ == "__main__":
    for name in sys.argv[1:]:
        globals()[name]()
