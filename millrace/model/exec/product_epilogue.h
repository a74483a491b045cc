// A pointwise operation that a matrix product applies to its own output: an activation, its
// derivative, or the sum with a residual. Private to `model`.
#pragma once

#include <map>
#include <optional>

#include "millrace/model/ir/arguments.h"
#include "millrace/model/ir/graph.h"
#include "millrace/model/kernels/matmul.h"

namespace millrace::internal {

class FusedEpilogue {
 public:
  // Returns one if node `first` is a product, which reshapes and then a single pointwise node
  // follow. `last_readers` has the last node that reads each of their values, by its index.
  static std::optional<FusedEpilogue> find(const Graph& graph, std::size_t first,
                                           const std::map<int64_t, std::size_t>& last_readers);

  std::size_t num_reshapes() const { return num_reshapes_; }

  // One run of it. `result` is undefined where that overwrites the product.
  struct Run {
    kernels::ProductEpilogue epilogue;
    at::Tensor result{};
  };
  // Nothing unless the operands suit the kernel. `shape` are the sizes of the last reshape, if any.
  std::optional<Run> start(at::IntArrayRef product, const c10::IValue& shape,
                           const Tensors& values) const;
  // Defines the pointwise node's value, after the product and the reshapes have run.
  void finish(const Run& run, Tensors& values) const;

 private:
  std::size_t num_reshapes_ = 0;
  kernels::PointwiseOp op_ = kernels::PointwiseOp::kCopy;
  GraphValue reshaped_;  // the product
  GraphValue other_;     // no value for one operand
  GraphValue output_;
  bool overwrites_ = true;
};

}  // namespace millrace::internal
