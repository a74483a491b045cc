// Batch norm of converted layers with statistics over the samples of all replicas, as in
// torch.nn.SyncBatchNorm.
//
// Graphs carry no shapes. An input whose first dimension is 1 is taken for instance norm or weight
// standardization, and stays local. A divided batch therefore needs two samples in every part that
// is not empty.
#pragma once

#include <functional>

#include "millrace/model/layer.h"

namespace millrace {

// While it lives, batch norm in this thread's passes combines its sums with those of the replicas.
class SyncBatchNormGuard {
 public:
  // Returns the tensors of all replicas that compute, in the same order on each. They are on the
  // host, and nobody may write to them.
  using AllGather = std::function<Tensors(const at::Tensor& own)>;

  explicit SyncBatchNormGuard(AllGather all_gather);
  ~SyncBatchNormGuard();
  SyncBatchNormGuard(const SyncBatchNormGuard&) = delete;
  SyncBatchNormGuard& operator=(const SyncBatchNormGuard&) = delete;
};

// Whether a guard applies to batch norm of this input.
bool batch_norm_spans_replicas(const at::Tensor& input);
// Calls the guard's all-gather. `own` is float64 [3, channels]. The rows are mean and biased
// variance, or backward the gradients of weight and bias, and then the number of values.
Tensors gather_batch_norm_sums(const at::Tensor& own);

}  // namespace millrace
