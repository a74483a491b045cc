// The draws of RandomKey (base/random.h) on a device. libtorch's stateless generator is the same
// Philox4x32-10, so one kernel gives the host's bits from keys that the host derives and uploads.
// Private to `model`.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <vector>

#include "millrace/model/kernels/philox.h"

namespace millrace::internal {

struct WordSource {
  RandomKey key;
  int64_t first_block = 0;
};

// A matrix of 32-bit words. Results have its shape.
class RandomWords {
 public:
  // `count` consecutive words per row.
  RandomWords(const std::vector<WordSource>& rows, int64_t count, at::Device device);
  // A row for each key of the draws.
  RandomWords(const kernels::UniformDraws& draws, at::Device device);

  at::Tensor at_least(uint32_t bound) const;
  // Converts the words to numbers in [0, 1), as kernels::fill_uniform() does.
  at::Tensor uniform() const;
  // uniform() < bound, in one operator.
  at::Tensor uniform_below(float bound) const;

 private:
  at::Tensor centred_;  // int32: each word minus 2^31, which keeps their order
};

}  // namespace millrace::internal
