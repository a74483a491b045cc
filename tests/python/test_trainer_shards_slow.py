"""More processes, layouts and failures than test_trainer_shards.py has."""

import launched_data as cases
import pytest


@pytest.mark.parametrize("processes", [8, 16])
def test_process_0_moves_no_more_than_the_others(processes):
    cases.launch(processes, cases.traffic)


@pytest.mark.parametrize(
    "name",
    [
        "shuffled_order",
        "differing_data",
        "rounds_without_flush",
        "other_reductions",
        "variants",
        "failure_and_resume",
    ],
)
def test_four_processes(name):
    cases.launch(4, getattr(cases, name))


def test_a_distributed_sampler_resumes_on_fewer_processes():
    cases.launch(4, cases.resized)
    cases.launch(2, cases.resized)
