// The largest error that a codec can add to an all-reduce.
#pragma once

#include <ATen/core/Tensor.h>

#include "millrace/planning/collective/codec.h"

namespace millrace::internal {

// Whatever the algorithm, an all-reduce over P processes encodes each element P times: P - 1
// partial sums on their way to being added, and the result. Forwarding the result changes nothing.
// Each encoding adds at most the codec's own bound for a value as large as the sum of the terms'
// absolute values plus the error so far.
struct CodecError {
  CodecBound bound;
  int encodings = 0;  // 0: nothing is encoded

  // The bound for each element of a reduced sum that was then divided by `samples`. `magnitude` is
  // magnitude_of() the terms: flat, and not empty.
  at::Tensor of_mean(const at::Tensor& magnitude, double samples) const;
};

}  // namespace millrace::internal
