// Loads image files in one shape, as the options of `image-folder` ask. Thread-safe.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/tools/readers/internal/image_file.h"

namespace millrace::internal {

class ImageLoader {
 public:
  // Reads the options `size`, `resize`, `channels` and `background`. The image `first` gives the
  // size and the channels where they are not set.
  ImageLoader(Reader& options, std::string first, bool version_1);
  // For images of exactly this shape.
  ImageLoader(std::vector<int64_t> image_shape, ImageDecoding decoding);

  Value describe() const;
  static ImageLoader restore(Reader& description);

  // Channels, height, width.
  const std::vector<int64_t>& shape() const { return shape_; }

  // Contiguous uint8 of shape(). Throws Error(kBadFile) if the file cannot be read or does not fit.
  at::Tensor load(const std::string& path) const;

  // Throws what load() would, as far as the header shows it. Returns the file's number of pixels.
  int64_t check_header(const std::string& path) const;

 private:
  enum class Resize { kNone, kStretch, kCrop };

  bool fits(at::IntArrayRef found) const;
  at::Tensor resized(const at::Tensor& image) const;

  std::string first_;  // empty unless it gave the shape
  ImageDecoding decoding_;
  Resize resize_ = Resize::kNone;
  std::vector<int64_t> shape_;
};

}  // namespace millrace::internal
