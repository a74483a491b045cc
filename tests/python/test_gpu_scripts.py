"""Users' scripts on simulated GPUs. gpu_scripts.py lists the scenarios."""

import functools

import gpu_scripts
import pytest
import simulated_gpus


@functools.cache
def failures(**variables):
    names = [name for name in gpu_scripts.QUICK if gpu_scripts.VARIABLES[name] == variables]
    return simulated_gpus.run(gpu_scripts.failures, names, **variables)


@pytest.mark.parametrize("name", gpu_scripts.QUICK)
def test_scenario(name):
    found = failures(**gpu_scripts.VARIABLES[name])
    assert name not in found, found[name]
