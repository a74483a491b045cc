"""Trains on a folder of many images of 224 x 224, which are links to a few files."""

import os
import resource
import subprocess

from PIL import Image

CONFIG = """
[model]
name = "mlp"
depth = 2
width = 2
[data]
name = "image-folder"
path = "train"
test_labels = "../test"
[train]
batch = 16
epochs = 1
lr = 1e-6
"""
COLORS = ["teal", "navy", "olive", "gray"]


def write_images(folder, count):
    for color in COLORS:
        (folder / color).mkdir(parents=True)
        first = folder / color / "0.jpg"
        Image.new("RGB", (224, 224), color).save(first)
        for number in range(1, count // len(COLORS)):
            (folder / color / f"{number}.jpg").hardlink_to(first)


def limit_address_space():
    resource.setrlimit(resource.RLIMIT_AS, (3 << 30, 3 << 30))


def peak_memory_kib(parent, count, *settings):
    """Of a run on `count` training images, within 3 GiB of address space."""
    folder = parent / str(count)
    write_images(folder / "train", count)
    write_images(folder / "test", len(COLORS))
    (folder / "run.toml").write_text(CONFIG)
    environment = {**os.environ, "MILLRACE_CACHE": str(folder / "cache")}
    command = [os.environ["MILLRACE"], "train", "run.toml", *(f"--set={setting}" for setting in settings)]
    with subprocess.Popen(command, cwd=folder, env=environment, preexec_fn=limit_address_space) as process:
        _, status, usage = os.wait4(process.pid, 0)
    assert status == 0
    return usage.ru_maxrss
