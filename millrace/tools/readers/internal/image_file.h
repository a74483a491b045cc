// Reads PNG and JPEG files as upright, opaque 8-bit images with Pillow's pixel values. The format
// is told by the content. Thread-safe.
//
// Errors are Error(kBadFile) and name the file.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <string>
#include <vector>

namespace millrace::internal {

inline constexpr int64_t kMaxImageSide = 16384;

struct ImageDecoding {
  int64_t channels = 0;  // 1: convert to grey, 3: to RGB, 0: whichever the file is
  int background = 255;  // the grey level behind transparent pixels
  // As runs with version 1 checkpoints did: no EXIF orientation, and see decode_png_as_srgb.
  bool version_1 = false;
};

// uint8 [channels, height, width], not contiguous.
at::Tensor read_image(const std::string& path, const ImageDecoding& decoding);

// The shape that read_image would return, from the header alone. It misses an orientation that a
// PNG file stores after its pixels.
std::vector<int64_t> read_image_shape(const std::string& path, const ImageDecoding& decoding);

// "640x480 colour"
std::string describe_image(at::IntArrayRef shape);

}  // namespace millrace::internal
