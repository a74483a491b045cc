"""Image folders give Pillow's pixels, in bounded memory. MILLRACE is the program in a build folder."""

import io
import json
import os
import struct
import subprocess
import zlib
from pathlib import Path

import numpy as np
import pytest
from image_runs import peak_memory_kib
from PIL import Image, ImageOps

MILLRACE = Path(os.environ["MILLRACE"])
BILINEAR = Image.Resampling.BILINEAR


@pytest.fixture(scope="module")
def program():
    path = MILLRACE.parent.parent / "tests" / "load_images"
    with subprocess.Popen([path], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield process


@pytest.fixture
def load(program, tmp_path):
    """Returns a file's pixels as [height, width, channels], or raises with Millrace's message."""

    def load_bytes(content, **options):
        (tmp_path / "image").write_bytes(content)
        (tmp_path / "labels.csv").write_text("image,a\n")
        options = {"path": str(tmp_path), "test_labels": "labels.csv", "mean": 0, "std": 1, **options}
        print(json.dumps({"options": options, "out": str(tmp_path / "out")}), file=program.stdin, flush=True)
        answer = program.stdout.readline()
        if not answer.startswith("["):
            raise ValueError(answer)
        values = np.fromfile(tmp_path / "out").reshape(json.loads(answer))
        return np.rint(values[0] * 255).astype(int).transpose(1, 2, 0)

    return load_bytes


def noise(mode="RGB", width=37, height=22):
    count = width * height * Image.getmodebands(mode)
    return Image.frombytes(mode, (width, height), np.random.default_rng(1).bytes(count))


def saved(image, kind="PNG", **options):
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def opened(content):
    return Image.open(io.BytesIO(content))


def assert_pixels(found, image, tolerance=0):
    expected = np.atleast_3d(np.asarray(image)).astype(int)
    assert found.shape == expected.shape
    assert np.abs(found - expected).max() <= tolerance


def chunk(name, data):
    return struct.pack(">I", len(data)) + name + data + struct.pack(">I", zlib.crc32(name + data))


def png(width, height, depth, colour_type, rows, before=b"", after=b"", interlace=0):
    header = chunk(b"IHDR", struct.pack(">IIBBBBB", width, height, depth, colour_type, 0, 0, interlace))
    data = chunk(b"IDAT", zlib.compress(b"".join(b"\0" + row for row in rows)))
    return b"\x89PNG\r\n\x1a\n" + header + before + data + after + chunk(b"IEND", b"")


def orientation_tag(value, endian="<"):
    exif = Image.Exif()
    exif.endian = endian
    exif[0x0100] = 37
    exif[0x0112] = value
    return exif.tobytes()


OPAQUE = {
    "rgb": saved(noise()),
    "grey": saved(noise("L")),
    "palette": saved(noise().quantize(50)),
    "small palette": saved(noise().quantize(4), bits=2),
    "one bit": saved(noise("L").convert("1")),
    "gamma": png(2, 1, 8, 0, [bytes([64, 200])], before=chunk(b"gAMA", struct.pack(">I", 100000))),
    "interlaced": png(2, 2, 8, 0, [b"\x10", b"\x20", b"\x30\x40"], interlace=1),
    "jpeg": saved(noise(), "JPEG"),
    "jpeg 4:4:4": saved(noise(), "JPEG", subsampling=0, quality=95),
    "grey jpeg": saved(noise("L"), "JPEG"),
    "progressive": saved(noise(), "JPEG", progressive=True),
    "cmyk": saved(noise("CMYK"), "JPEG"),
    "stray bytes": saved(noise(), "JPEG").replace(b"\xff\xdb", b"\0\0\xff\xdb", 1),
    "trailing bytes": saved(noise(), "JPEG") + b"trailer",
}


@pytest.mark.parametrize("name", OPAQUE)
def test_opaque_images_have_pillows_pixels(load, name):
    image = opened(OPAQUE[name])
    assert_pixels(load(OPAQUE[name]), image.convert("L" if image.mode in ("1", "L") else "RGB"))
    assert_pixels(load(OPAQUE[name], channels=1), image.convert("RGB").convert("L"))
    assert_pixels(load(OPAQUE[name], channels=3), image.convert("RGB"))


@pytest.mark.parametrize(("mode", "channels"), [("RGB", 3), ("RGB", 1), ("L", 1), ("L", 3)])
@pytest.mark.parametrize("size", [[224, 224], [8, 8], [375, 100], [30, 500], [600, 640], [1, 1], [9, 1]])
def test_resizing_is_within_one_level(load, mode, channels, size):
    image = noise(mode, 500, 375)
    expected = image.convert("L" if channels == 1 else "RGB").resize(size[::-1], BILINEAR)
    assert_pixels(load(saved(image, compress_level=0), size=size, channels=channels), expected, 1)


def test_crop_keeps_the_aspect_ratio(load):
    wide = noise("RGB", 50, 30)
    expected = wide.resize((26, 16), BILINEAR).crop((5, 0, 21, 16))
    assert_pixels(load(saved(wide), size=16, resize="crop"), expected, 1)
    tall = noise("RGB", 30, 40)
    expected = tall.resize((16, 21), BILINEAR).crop((0, 2, 16, 18))
    assert_pixels(load(saved(tall), size=16, resize="crop"), expected, 1)


@pytest.mark.parametrize(("kind", "endian"), [("JPEG", "<"), ("JPEG", ">"), ("PNG", ">")])
@pytest.mark.parametrize("orientation", range(10))
def test_exif_orientation_is_applied(load, kind, endian, orientation):
    content = saved(noise(), kind, exif=orientation_tag(orientation, endian))
    assert_pixels(load(content), ImageOps.exif_transpose(opened(content)))


def test_orientation_after_the_pixels(load):
    content = png(2, 1, 8, 0, [b"\1\2"], after=chunk(b"eXIf", orientation_tag(6)[6:]))
    assert load(content).tolist() == [[[1]], [[2]]]


def test_sixteen_bits_give_the_high_byte(load):
    grey = png(3, 1, 16, 0, [struct.pack(">3H", 0, 64 * 257, 65535)])
    assert load(grey).ravel().tolist() == [0, 64, 255]
    colour = png(1, 1, 16, 2, [struct.pack(">3H", 257, 64 * 257, 0x80FF)])
    assert load(colour).ravel().tolist() == [1, 64, 128]


@pytest.mark.parametrize(
    "content",
    [saved(noise("RGBA")), saved(noise("LA")), saved(noise().quantize(8), transparency=3)],
    ids=["rgba", "grey", "palette"],
)
@pytest.mark.parametrize(("options", "level"), [({}, 255), ({"background": 0}, 0)])
def test_transparent_pixels_show_the_background(load, content, options, level):
    image = opened(content).convert("RGBA")
    expected = Image.new("RGB", image.size, (level,) * 3)
    expected.paste(image, mask=image)
    assert_pixels(load(content, channels=3, **options), expected)


def test_split_by_row_keeps_the_pixels_of_version_1_checkpoints(load):
    assert load(OPAQUE["gamma"], split="row")[0, 0, 0] == 136
    assert load(png(1, 1, 8, 4, [bytes([200, 128])]), split="row")[0, 0, 0] == 146
    assert load(saved(noise(), "JPEG", exif=orientation_tag(6)), split="row").shape == (22, 37, 3)


@pytest.mark.parametrize(("name", "end"), [("jpeg", 2), ("rgb", 12)])
def test_a_missing_end_marker_loses_no_pixel(load, name, end):
    assert_pixels(load(OPAQUE[name][:-end]), opened(OPAQUE[name]))


@pytest.mark.parametrize("name", ["rgb", "jpeg", "progressive", "cmyk"])
@pytest.mark.parametrize("share", [0.01, 0.3, 0.7, 0.95])
def test_truncated_images_are_rejected(load, name, share):
    with pytest.raises(ValueError, match=r"/image: damaged (PNG|JPEG) image"):
        load(OPAQUE[name][: int(len(OPAQUE[name]) * share)])


def test_a_huge_image_is_rejected_by_its_header(load):
    with pytest.raises(ValueError, match="1 to 16384 pixels per side, found 20000 x 20000"):
        load(png(20000, 20000, 8, 2, [b""]))


def test_memory_does_not_grow_with_the_images(tmp_path):
    """16,000 images of 224 x 224 are 2.4 GB of pixels."""
    few, many = (peak_memory_kib(tmp_path, count, "train.max_steps=2") for count in (1600, 16000))
    assert many < 1.2 * few
