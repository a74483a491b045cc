"""The error that stale keys and values cause in a trained diffusion transformer."""

import shutil
from pathlib import Path

from runs import finish, start
from safetensors.torch import load_file

EXAMPLE = Path(__file__).parents[3] / "examples" / "dit.toml"


def images(*flags):
    finish(start("generate", "run", "--images", 20, "--tensors", "out.safetensors", *flags))
    return load_file("out.safetensors")["images"].clone()


def test_the_error_is_small_and_falls_with_steps_and_warm_up():
    shutil.copy(EXAMPLE, "run.toml")
    training = start("train", "run.toml", "--set", "train.epochs=1", "--run-dir", "run")
    try:
        output = training.communicate(timeout=1800)[0]
    finally:
        training.kill()
    assert training.returncode == 0, output
    serial = {steps: images("--method", "serial", "--steps", steps) for steps in (20, 50)}

    def error(steps, *flags):
        return float((images("--steps", steps, *flags) - serial[steps]).norm() / serial[steps].norm())

    pipefusion = {steps: error(steps) for steps in serial}
    assert 0 < pipefusion[50] < pipefusion[20] < 0.05
    assert error(20, "--warmup-steps", 4) < pipefusion[20]
    for steps in serial:
        assert pipefusion[steps] <= error(steps, "--method", "distrifusion")
    distrifusion = images("--method", "distrifusion")
    assert images("--method", "distrifusion", "--processes", 2).equal(distrifusion)
