// Chains of pointwise operations, computed chunk by chunk so that intermediates stay in the cache.
//
// Each operation rounds its result to its format. An element's bits therefore depend neither on its
// position nor on the other operations of the program.
#pragma once

#include <array>
#include <cstdint>
#include <span>
#include <variant>
#include <vector>

#include "millrace/model/kernels/float_format.h"
#include "millrace/model/kernels/kernel.h"
#include "millrace/model/kernels/philox.h"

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
  kEqual,
  kNot,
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
  kExp,
};

// Whether IEEE 754 defines the result, so that every implementation gives the same bits.
constexpr bool is_exact(PointwiseOp op) { return op < PointwiseOp::kTanh; }
constexpr bool gives_booleans(PointwiseOp op) {
  return op >= PointwiseOp::kLess && op <= PointwiseOp::kNot;
}

enum class ReductionOp { kSum, kMaximum };

// One element per row of an earlier value. No operation can read it. All reductions of a program
// have the same width.
struct RowReduction {
  ReductionOp op = ReductionOp::kSum;
  std::size_t operand = 0;
  int64_t width = 1;
};

struct PointwiseOperation {
  PointwiseOp op = PointwiseOp::kCopy;
  std::array<std::size_t, 3> operands = {};  // positions of earlier values; unused ones are 0
};

struct StridedArray {
  struct Extent {
    int64_t size = 1;
    int64_t stride = 0;  // 0 broadcasts
  };
  std::variant<const void*, const bool*> data;  // numbers are in the value's format
  std::vector<Extent> extents;                  // at least one, the innermost first
};

struct PointwiseValue {
  std::variant<float, StridedArray, UniformDraws, PointwiseOperation, RowReduction> source;
  // Where an operation, reduction or draw is stored, if anywhere. It may overwrite a contiguous
  // array that no later operation reads.
  void* floats = nullptr;
  bool* booleans = nullptr;
  FloatFormat format = FloatFormat::kFloat32;
};

// Returns the width of the program's reductions, or 0 if it has none.
int64_t reduced_width(std::span<const PointwiseValue> program);

// Computes the elements from `begin` to before `end` of each value. With reductions, these must be
// whole rows.
MILLRACE_KERNEL(pointwise_range,
                void(std::span<const PointwiseValue> program, int64_t begin, int64_t end));

// result = op(a, b) for a block of matrices with one stride, with the bits of pointwise_range. `b`
// is null for one operand.
MILLRACE_KERNEL(pointwise_block, void(PointwiseOp op, const float* a, const float* b, float* result,
                                      int64_t rows, int64_t columns, int64_t stride));

}  // namespace millrace::kernels
