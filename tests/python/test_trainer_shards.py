"""Under a launcher, each process reads its own samples."""

import launched_data as cases
import numpy
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler
from training import mlp, only_with_full, sgd

import millrace
from millrace._training.data.data import Batches, Reading
from millrace._training.data.indexed import IndexedReader

NUMBERS = list(range(23))


class Noise(Dataset):
    def __init__(self, generator=None):
        self.generator = generator

    def __len__(self):
        return 12

    def __getitem__(self, index):
        return torch.rand((), generator=self.generator)


def reader_of(data, divides=True):
    return IndexedReader(Batches(data, None, None, 4, seed=1), divides)


def lists(batches):
    return [batch.tolist() for batch in batches]


@only_with_full
def test_four_processes_move_equal_bytes_and_train_uneven_shards():
    cases.launch(4, cases.traffic, cases.collated_traffic, cases.unequal_copies, cases.uneven_shards)


def test_divided_data_and_calls_of_one_process():
    alone = (cases.reads_of_the_model, cases.calls_of_one_process, cases.exceptions_between_calls)
    cases.launch(2, cases.divided_data, *alone)


@pytest.mark.parametrize("own_generator", [False, True])
@pytest.mark.parametrize("workers", [0, 1])
def test_shards_make_up_the_batches_of_process_0(own_generator, workers):
    def loader(seed):
        torch.manual_seed(seed)
        generator = torch.Generator().manual_seed(seed) if own_generator else None
        return DataLoader(
            NUMBERS, 7, True, generator=generator, num_workers=workers, persistent_workers=workers > 0
        )

    alone = loader(0)
    expected = [lists(alone), lists(alone)]
    readers = [reader_of(loader(seed)) for seed in (2, 1, 0)][::-1]
    for epoch, batches in enumerate(expected):
        assert readers[0].digest(epoch) == readers[1].digest(epoch) != ""
        order = readers[0].decide(epoch, 0, 3)
        shards = [lists(reader.read(order, process)) for process, reader in enumerate(readers)]
        assert [
            [x for shard in shards for part in shard[i : i + 1] for x in part] for i in range(4)
        ] == batches


@pytest.mark.parametrize(("workers", "steps"), [(0, 4), (1, 3)])
@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize("epoch", [0, 1])
def test_going_back_keeps_the_order_of_later_epochs(workers, steps, alone, epoch):
    def loader():
        options = {"num_workers": workers, "persistent_workers": workers > 0}
        return DataLoader(NUMBERS, 7, True, generator=torch.Generator().manual_seed(0), **options)

    def by_index(epoch, first):
        return reader.read(reader.decide(epoch, first, 1), 0)

    unbroken, batches = loader(), Batches(loader(), None, None, None, None)
    expected, reader = [lists(unbroken) for _ in range(epoch + 2)], IndexedReader(batches, True)
    for each in range(epoch + 1):
        assert lists(batches.epoch(each, 0, by_index)) == expected[each]
    batches.position.restore(batches.position.state(epoch, steps))
    read = None if alone else by_index
    assert lists(batches.epoch(epoch, steps, read)) == expected[epoch][steps:]
    assert lists(batches.epoch(epoch + 1, 0, read)) == expected[epoch + 1]


def test_an_evaluation_deals_whole_batches():
    reader = reader_of(DataLoader(NUMBERS, 5, collate_fn=sum), divides=False)
    assert reader.digest(0)
    assert list(reader.read(reader.decide(0, 0, 2), 1)) == [35, 85]


@pytest.mark.parametrize("workers", [0, 1])
def test_augmentation_differs_between_processes_and_survives_a_resume(workers):
    def read(first, process):
        torch.manual_seed(0)
        reader = reader_of(DataLoader(Noise(), 4, num_workers=workers))
        assert reader.digest(0)
        return lists(reader.read(reader.decide(0, first, 2), process))

    shards = read(0, 0) + read(0, 1)
    assert len({value for shard in shards for value in shard}) == 12
    assert read(2, 1) == shards[-1:]


def test_what_cannot_be_divided_has_no_digest():
    assert reader_of(Noise()).digest(0)
    assert reader_of(DataLoader(torch.ones(9), 4)).digest(0) != reader_of(
        DataLoader(torch.zeros(9), 4)
    ).digest(0)
    for data in (
        Noise(torch.Generator()),
        DataLoader(NUMBERS, 4, collate_fn=sum),
        DataLoader(NUMBERS, 4, sampler=[1, 2]),
        iter(NUMBERS),
    ):
        assert reader_of(data).digest(0) == ""


def test_the_first_batch_is_compared_with_the_same_draws():
    def digest(seed, first=0):
        own = numpy.random.default_rng(seed)
        torch.manual_seed(seed)
        loader = DataLoader(
            NUMBERS[first:], 4, True, collate_fn=lambda rows: torch.tensor(rows) + own.random()
        )
        found = reader_of(loader).first_digest(0)
        assert own.random() == numpy.random.default_rng(seed).random()
        return found

    assert digest(0) == digest(1) != digest(0, first=1)


def test_wrong_arguments_are_rejected():
    loader = DataLoader(NUMBERS, 4, sampler=DistributedSampler(NUMBERS, 2, 1))
    with pytest.raises(millrace.Error, match="num_replicas=4 and rank=3"):
        Batches(loader, None, None, None, None, reading=Reading("global", 3, 4))
    model = mlp()
    with pytest.raises(millrace.Error, match="batches must be"):
        millrace.Trainer(model, sgd(model), batches="sharded")
