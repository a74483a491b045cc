#include "millrace/tools/verify/internal/codec_error.h"

#include <ATen/ops/zeros_like.h>

namespace millrace::internal {

at::Tensor CodecError::of_mean(const at::Tensor& magnitude, double samples) const {
  at::Tensor error = at::zeros_like(magnitude);
  for (int i = 0; i < encodings; ++i) {
    const at::Tensor value = magnitude.add(error);
    // A block may span the whole buffer.
    const double largest = value.max().item<double>();
    error.add_(value, bound.relative).add_(bound.of_largest * largest + bound.absolute / samples);
  }
  return error;
}

}  // namespace millrace::internal
