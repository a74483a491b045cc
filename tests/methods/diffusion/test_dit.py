"""examples/dit.toml at a reduced size, from verification to a PNG grid."""

import shutil
import struct
from pathlib import Path

from runs import events, finish, saved_steps, start, train, weights

EXAMPLE = Path(__file__).parents[3] / "examples" / "dit.toml"
SMALL = ["model.layers=2", "model.width=8", "model.heads=2", "model.token_size=7", "train.batch=8"]


def write_images(folder, count=16):
    """IDX files in the form of Fashion-MNIST."""
    folder.mkdir()
    pixels = bytes(i * i % 251 for i in range(count * 28 * 28))
    labels = bytes(i % 4 for i in range(count))
    for split in ("train", "t10k"):
        (folder / f"{split}-images-idx3-ubyte").write_bytes(struct.pack(">4I", 0x803, count, 28, 28) + pixels)
        (folder / f"{split}-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 0x801, count) + labels)


def test_the_example_verifies_trains_resumes_and_generates():
    shutil.copy(EXAMPLE, "run.toml")
    write_images(Path("images"))
    settings = [*SMALL, "data.path=images"]
    flags = [word for setting in settings for word in ("--set", setting)]
    finish(start("verify", "run.toml", "--steps", 2, *flags))

    assert "accuracy" not in train(*settings, "train.epochs=1", "--processes", "2", "--run-dir", "run")
    before = weights("run")
    train(*settings, "train.epochs=2", "--resume", "run")
    assert saved_steps("run")[-1] == 4
    assert weights("run") != before
    assert events("run", "eval")[-1]["loss"] > 0
    Path("run/report.html").unlink()
    finish(start("report", "run"))
    assert Path("run/report.html").exists()

    generate = ["generate", "run", "--images", 8, "--steps", 4, "--patches", 3]
    finish(start(*generate, "--tensors", "threads", "--out", "threads.png"))
    shutil.rmtree("images")
    finish(start(*generate, "--tensors", "processes", "--out", "processes.png", "--processes", 2))
    assert Path("threads").read_bytes() == Path("processes").read_bytes()
    png = Path("processes.png").read_bytes()
    assert png == Path("threads.png").read_bytes()
    assert struct.unpack(">2I", png[16:24]) == (4 * 30 - 2, 2 * 30 - 2)


def test_flags_that_do_not_fit_the_method_are_rejected():
    for flags, message in [
        (["--method", "ring"], "distrifusion"),
        (["--method", "distrifusion", "--patches", 4], "--patches requires --method pipefusion"),
        (["--method", "serial", "--processes", 2], "use --threads"),
    ]:
        assert message in finish(start("generate", "run", *flags), status=2)
