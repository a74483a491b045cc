"""`parallelize(devices=...)` on two simulated GPUs. placed_on_devices.py has the scenarios."""

import mock_device
import placed_on_devices
import pytest
import simulated_gpus
import torch

import millrace


@pytest.fixture(scope="module")
def failures():
    return simulated_gpus.run(placed_on_devices.failures, placed_on_devices.IN_ONE_PROCESS)


@pytest.mark.parametrize("name", placed_on_devices.IN_ONE_PROCESS)
def test_scenario(failures, name):
    assert name not in failures, failures[name]


def test_streams_have_no_race():
    found = mock_device.run(placed_on_devices.failures, placed_on_devices.STREAMS)
    assert not found, "\n".join(found.values())


@pytest.mark.skipif(torch.accelerator.device_count() > 0, reason="this machine has a GPU")
def test_all_devices_needs_a_gpu():
    with pytest.raises(millrace.Error, match="finds no GPU"):
        millrace.parallelize(torch.nn.Linear(1, 1), devices="all")
