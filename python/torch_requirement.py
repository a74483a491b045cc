"""A scikit-build-core plugin: the dependencies, with the minor version of PyTorch that builds the wheel."""

from collections.abc import Mapping
from importlib.metadata import version


def dynamic_metadata(settings: Mapping[str, object], project: Mapping[str, object]) -> dict[str, list[str]]:
    major, minor = version("torch").split(".")[:2]
    # PyTorch does not require numpy, and the converter calls Tensor.numpy().
    return {"dependencies": [f"torch=={major}.{minor}.*", "numpy", "safetensors"]}


def dynamic_wheel(settings: Mapping[str, object]) -> dict[str, bool]:
    return {"dependencies": True}
