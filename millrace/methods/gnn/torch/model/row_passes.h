// The elementwise work of graph layers, fused so that each function reads its matrices once. All
// matrices are contiguous. Private to `model`.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <span>

#include "millrace/base/random.h"
#include "millrace/methods/gnn/block.h"

namespace millrace::internal {

// A dropout decision takes 16 random bits, so one Philox block serves eight.
struct DropoutRate {
  static constexpr int64_t kDrawsPerBlock = 8;

  explicit DropoutRate(double probability)
      : bound(static_cast<uint16_t>(probability * 65536)), scale(65536.0 / (65536 - bound)) {}

  uint16_t bound;  // a draw below it drops
  double scale;    // of what is kept
};

// Writes `input` to `out`, which may be the same tensor, after dropout as NodeLayerSpec
// defines it. Row r is node `nodes[r]`.
void drop_rows(const at::Tensor& input, const at::Tensor& out, std::span<const gnn::Node> nodes,
               const RandomKey& key, DropoutRate rate);

struct PreactivationGradient {
  at::Tensor rows;
  at::Tensor column_sums;  // the gradient of a bias
};

// The gradient before a ReLU that made `output`. Without `relu`, `rows` is `gradient` itself.
PreactivationGradient preactivation_gradient(const at::Tensor& gradient, const at::Tensor& output,
                                             bool relu);

}  // namespace millrace::internal
