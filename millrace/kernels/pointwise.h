// Chains of pointwise operations, computed chunk by chunk so that intermediates stay in the cache.
//
// Each operation rounds its result to float32. An element's bits therefore depend neither on its
// position nor on the other operations of the program.
#pragma once

#include <array>
#include <cstdint>
#include <span>
#include <variant>
#include <vector>

#include "millrace/kernels/kernel.h"
#include "millrace/kernels/philox.h"

namespace millrace::kernels {

// Of the operands a, b and c. Booleans are 0 and 1.
enum class PointwiseOp {
  kCopy,
  kNegate,
  kAdd,
  kSubtract,
  kMultiply,
  kDivide,
  kCube,  // (a * a) * a
  kLess,
  kLessEqual,
  kSelect,  // a ? b : c
  kRelu,
  kThresholdBackward,  // b <= c ? 0 : a
  // The others are approximations. For a backward operation, a is the gradient.
  kTanh,
  kTanhBackward,  // b is the forward operation's result
  kSigmoid,
  kSigmoidBackward,  // likewise
  kSilu,
  kSiluBackward,  // b is the forward operation's operand, here and below
  kGelu,
  kGeluBackward,
  kTanhGelu,
  kTanhGeluBackward,
};

// Whether IEEE 754 defines the result, so that every implementation gives the same bits.
constexpr bool is_exact(PointwiseOp op) { return op < PointwiseOp::kTanh; }

struct PointwiseOperation {
  PointwiseOp op = PointwiseOp::kCopy;
  std::array<std::size_t, 3> operands = {};  // positions of earlier values; unused ones are 0
};

struct StridedArray {
  struct Extent {
    int64_t size = 1;
    int64_t stride = 0;  // 0 broadcasts
  };
  std::variant<const float*, const bool*> data;
  std::vector<Extent> extents;  // at least one, the innermost first
};

struct PointwiseValue {
  std::variant<float, StridedArray, UniformDraws, PointwiseOperation> source;
  // Where an operation or draw is stored, if anywhere. It may overwrite a contiguous array that no
  // later operation reads.
  float* floats = nullptr;
  bool* booleans = nullptr;
};

// Computes the elements from `begin` to before `end` of each value.
MILLRACE_KERNEL(pointwise_range,
                void(std::span<const PointwiseValue> program, int64_t begin, int64_t end));

// result = op(a, b) for a block of matrices with one stride, with the bits of pointwise_range. `b`
// is null for one operand.
MILLRACE_KERNEL(pointwise_block, void(PointwiseOp op, const float* a, const float* b, float* result,
                                      int64_t rows, int64_t columns, int64_t stride));

}  // namespace millrace::kernels
