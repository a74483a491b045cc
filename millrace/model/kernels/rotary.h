// Rotary position embeddings (Su et al., "RoFormer", arXiv 2104.09864).
#pragma once

#include <array>
#include <cstdint>

#include "millrace/model/kernels/attention.h"
#include "millrace/model/kernels/float_format.h"
#include "millrace/model/kernels/kernel.h"
#include "millrace/model/kernels/threads.h"

namespace millrace::kernels {

// output = input * cos + turned * sin, where each pair (a, b) of a row is turned into (-b, a).
struct Rotary {
  std::array<int64_t, 4> sizes = {};  // the last is even
  Heads<const void> input;
  Heads<const float> cos;
  Heads<const float> sin;
  Heads<void> output;
  bool interleaved = false;  // pairs are neighbours; otherwise they are half a row apart
  bool transposed = false;   // the transpose of that linear map, for the gradient
  FloatFormat format = FloatFormat::kFloat32;  // of the input and the output
};

// `range` counts through the first two dimensions.
MILLRACE_KERNEL(rotate_pairs, void(const Rotary& rotary, WorkRange range));

}  // namespace millrace::kernels
