// From an image file to a model's input: decoding, resizing and normalization. Thread-safe.
#pragma once

#include <string>
#include <utility>

#include "millrace/data/dataset.h"
#include "millrace/tools/readers/internal/image_loader.h"
#include "millrace/tools/readers/internal/normalization.h"

namespace millrace::internal {

class ImagePreprocessor final : public Preprocessor {
 public:
  ImagePreprocessor(ImageLoader images, PixelNormalization pixels)
      : loader_(std::move(images)), normalization_(std::move(pixels)) {}

  Value describe() const override;
  InputSamples read(const std::string& file) const override;

  const ImageLoader& loader() const { return loader_; }
  const PixelNormalization& normalization() const { return normalization_; }

  at::Tensor empty_batch(int64_t count, at::ScalarType dtype) const;
  // Into sample `index` of an empty_batch().
  void read_into(const std::string& path, const at::Tensor& batch, int64_t index) const;

 private:
  ImageLoader loader_;
  PixelNormalization normalization_;
};

}  // namespace millrace::internal
