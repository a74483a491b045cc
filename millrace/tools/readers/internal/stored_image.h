// The PNG and JPEG decoders. They return the values that the file stores, without gamma or colour
// profile conversion. image_file.h turns those into upright, opaque images.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <cstdio>

namespace millrace::internal {

enum class ImagePart { kHeader, kPixels };

struct StoredImage {
  int64_t height = 0;
  int64_t width = 0;
  int64_t components = 0;  // 1: grey, 2: grey and alpha, 3: RGB, 4: RGB and alpha, or CMYK
  bool cmyk = false;       // inverted, as Adobe's programs store it: 255 is no ink
  int orientation = 1;     // of EXIF
  at::Tensor pixels;       // uint8 [height, width, components]; undefined for ImagePart::kHeader

  // Throws if a side is beyond the limit.
  void set_size(int64_t rows, int64_t columns);
  // Creates `pixels`, uninitialized, and returns their address.
  uint8_t* allocate();
};

// All throw Error(kBadFile) without the file's name.
StoredImage decode_jpeg(std::FILE* file, ImagePart part);
StoredImage decode_png(std::FILE* file, ImagePart part);
// What runs with version 1 checkpoints were trained on: converted to sRGB, on a black background.
StoredImage decode_png_as_srgb(std::FILE* file);

}  // namespace millrace::internal
