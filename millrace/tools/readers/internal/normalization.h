// Turns 8-bit pixels into a model's input: (pixel / 255 - mean) / std for each channel, as
// torchvision's ToTensor and Normalize do.
#pragma once

#include <ATen/core/Tensor.h>

#include <array>
#include <cstdint>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/data/dataset.h"

namespace millrace::internal {

// The option `key`, given as one number or as a list of numbers.
std::vector<double> number_or_list(Reader& options, const char* key, double fallback);

class PixelNormalization {
 public:
  // Reads the options `mean` and `std`: each one number, or one per channel.
  PixelNormalization(Reader& options, int64_t channels, double default_mean, double default_std);

  // Writes `pixels`, which are [channels, height, width], to sample `index` of `batch`: a
  // contiguous float32 or float64 tensor. The float32 values are the float64 values, rounded.
  void apply(const uint8_t* pixels, const at::Tensor& batch, int64_t index) const;

  PixelRange range() const;
  // Adds the options that give this normalization.
  void describe(Value& description) const;

 private:
  std::vector<double> mean_;
  std::vector<double> deviation_;
  std::vector<std::array<double, 256>> values_;  // by channel and pixel
};

}  // namespace millrace::internal
