"""More processes, layouts and failures than test_trainer_shards.py has."""

import launched_data as cases
import pytest
import torch
import transformers
from test_trainer_shards import reader_of
from torch.utils.data import DataLoader

from millrace._training.data.copies import read_copies
from millrace._training.data.data import Batches


@pytest.mark.parametrize("processes", [8, 16])
def test_process_0_moves_no_more_than_the_others(processes):
    cases.launch(processes, cases.traffic, cases.collated_traffic)


@pytest.mark.parametrize(
    "name",
    [
        "shuffled_order",
        "differing_data",
        "collators",
        "copies_across_conversions_and_a_resume",
        "rounds_without_flush",
        "other_reductions",
        "variants",
        "failure_and_resume",
    ],
)
def test_four_processes(name):
    cases.launch(4, getattr(cases, name))


def test_shards_make_up_the_batches_of_transformers_default_collators():
    samples = [{"input_ids": [i, i + 1], "label": i % 2} for i in range(23)]
    for collate in (transformers.default_data_collator, transformers.DefaultDataCollator()):
        loader = DataLoader(samples, 7, True, collate_fn=collate)
        torch.manual_seed(0)
        expected, reader = list(loader), reader_of(loader)
        torch.manual_seed(0)
        assert reader.digest(0)
        order = reader.decide(0, 1, 5)
        shards = [list(reader.read(order, process)) for process in range(5)]
        assert list(map(len, shards)) == [3, 3, 2, 2, 2]
        for step, batch in enumerate(expected[1:]):
            for key, column in batch.items():
                assert torch.cat([shard[step][key] for shard in shards if step < len(shard)]).equal(column)


@pytest.mark.parametrize("side", ["left", "right"])
def test_copies_equal_the_batches_of_transformers_other_collators(side):
    tokenizer = cases.tokenizer(side)
    texts = [{"input_ids": [2 + i] * (1 + i % 5)} for i in range(23)]
    tagged = [text | {"labels": text["input_ids"]} for text in texts]
    for samples, collate in [
        (texts, transformers.DataCollatorWithPadding(tokenizer, pad_to_multiple_of=2)),
        (texts, transformers.DataCollatorForLanguageModeling(tokenizer)),
        (texts, transformers.DataCollatorWithFlattening()),
        (tagged, transformers.DataCollatorForTokenClassification(tokenizer)),
        (tagged, transformers.DataCollatorForSeq2Seq(tokenizer)),
    ]:
        loader = DataLoader(samples, 7, True, collate_fn=collate)
        assert reader_of(loader).digest(0) == ""
        batches = Batches(loader, None, None, None, None)
        position, expected = batches.position.state(0, 0), list(map(dict, loader))
        torch.testing.assert_close(list(map(dict, read_copies(batches, 0, 0, position))), expected)


def test_a_distributed_sampler_resumes_on_fewer_processes():
    cases.launch(4, cases.resized)
    cases.launch(2, cases.resized)
