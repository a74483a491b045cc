"""Peak memory over a whole epoch does not grow with the number of images."""

from image_runs import peak_memory_kib


def test_50000_images_take_little_more_memory_than_5000(tmp_path):
    few, many = (peak_memory_kib(tmp_path, count) for count in (5_000, 50_000))
    print(f"5,000 images: {few} KiB; 50,000 images: {many} KiB")
    assert many <= 1.2 * few
