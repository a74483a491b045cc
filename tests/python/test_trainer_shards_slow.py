"""More processes, layouts and failures than test_trainer_shards.py has."""

import launched_data as cases
import pytest
import torch
import transformers
from test_trainer_shards import reader_of
from torch.utils.data import DataLoader


@pytest.mark.parametrize("processes", [8, 16])
def test_process_0_moves_no_more_than_the_others(processes):
    cases.launch(processes, cases.traffic)


@pytest.mark.parametrize(
    "name",
    [
        "shuffled_order",
        "differing_data",
        "collators",
        "rounds_without_flush",
        "other_reductions",
        "variants",
        "failure_and_resume",
    ],
)
def test_four_processes(name):
    cases.launch(4, getattr(cases, name))


@pytest.mark.parametrize("side", ["left", "right"])
def test_shards_make_up_the_batches_of_transformers_collators(side):
    tokenizer = cases.tokenizer(side)
    texts = [{"input_ids": [2 + i] * (1 + i % 5)} for i in range(23)]
    tagged = [text | {"labels": text["input_ids"]} for text in texts]
    blocks = [{"input_ids": [i, i + 1], "label": i % 2} for i in range(23)]
    for samples, collate in [
        (blocks, transformers.default_data_collator),
        (blocks, transformers.DefaultDataCollator()),
        (texts, transformers.DataCollatorWithPadding(tokenizer, pad_to_multiple_of=2)),
        (texts, transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)),
        (tagged, transformers.DataCollatorForTokenClassification(tokenizer)),
        (tagged, transformers.DataCollatorForSeq2Seq(tokenizer)),
    ]:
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


def test_process_0_reads_for_other_collators():
    class DataCollatorWithPadding(transformers.DataCollatorWithPadding):
        pass

    for collate in (
        DataCollatorWithPadding(cases.tokenizer()),
        transformers.DataCollatorForLanguageModeling(cases.tokenizer()),
        transformers.DataCollatorWithFlattening(),
    ):
        assert "collate_fn" in reader_of(DataLoader([{"input_ids": [1]}], collate_fn=collate)).objection()


def test_a_distributed_sampler_resumes_on_fewer_processes():
    cases.launch(4, cases.resized)
    cases.launch(2, cases.resized)
