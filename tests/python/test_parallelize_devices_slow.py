"""Mock devices with libraries, and on two hosts. placed_on_devices.py has the scenarios."""

import mock_device
import placed_on_devices
import pytest


@pytest.mark.parametrize("name", placed_on_devices.SLOW + placed_on_devices.ON_HOSTS)
def test_scenario(name):
    failures = mock_device.run(placed_on_devices.failures, [name])
    assert not failures, failures[name]
