// Batch norm with statistics over the samples of all replicas, as in torch.nn.SyncBatchNorm.
//
// Converted graphs carry no shapes. An input whose first dimension is 1 is taken for instance norm
// or weight standardization, and stays local. A divided batch therefore needs two samples in every
// part that is not empty.
#pragma once

#include <array>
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

// Whether this thread has a guard.
bool has_sync_batch_norm_guard();
// Whether a guard applies to converted batch norm of this input.
bool batch_norm_spans_replicas(const at::Tensor& input);
// Calls the guard's all-gather. `own` is float64 [3, channels]. The rows are mean and biased
// variance, or backward the gradients of weight and bias, and then the number of values.
Tensors gather_batch_norm_sums(const at::Tensor& own);

// The next three call the all-gather once, and take this replica's values for each channel.

// Returns the mean, the sum of squared deviations and the number of values of all replicas. Each is
// float64 [channels] on the host.
std::array<at::Tensor, 3> moments_over_replicas(const at::Tensor& input, const at::Tensor& mean,
                                                const at::Tensor& variance);
// Returns the gradients of weight and bias and the number of values of all replicas, likewise.
std::array<at::Tensor, 3> gradients_over_replicas(const at::Tensor& input,
                                                  const at::Tensor& of_weight,
                                                  const at::Tensor& of_bias);

struct BatchNormBackward {
  at::Tensor gradient;  // of the output
  at::Tensor input;
  at::Tensor weight;
  at::Tensor mean;
  at::Tensor inverse;  // of the standard deviation
};
// Returns the gradient of the input.
at::Tensor input_gradient_over_replicas(const BatchNormBackward& pass, const at::Tensor& of_weight,
                                        const at::Tensor& of_bias);

}  // namespace millrace
