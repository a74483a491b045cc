"""Simulated GPUs with libraries, and on two hosts. placed_on_devices.py has the scenarios."""

import mock_device
import placed_on_devices
import pytest
import simulated_gpus


@pytest.mark.parametrize("name", placed_on_devices.SLOW + placed_on_devices.ON_HOSTS)
def test_scenario(name):
    failures = simulated_gpus.run(placed_on_devices.failures, [name])
    assert not failures, failures[name]


@pytest.mark.parametrize("name", placed_on_devices.SLOW_STREAMS)
def test_streams_have_no_race(name):
    failures = mock_device.run(placed_on_devices.failures, [name])
    assert not failures, failures[name]
