// What the oracles share: stages run one after another in one thread.
#pragma once

#include <map>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/core/schedule.h"
#include "millrace/tools/verify/oracle.h"

namespace millrace::internal {

// `lr`, or else the config's rate always.
LrOfStep or_constant(LrOfStep lr, const TrainConfig& config);

// The factor that clips the mean gradient of a model of one stage; 1 without `clip_norm`.
double clip_of(const std::optional<double>& clip_norm, const at::Tensor& gradient_sum,
               double samples);

// One parameter's part of a flat buffer: a view in the parameter's shape.
at::Tensor parameter_view(const at::Tensor& flat, const ParameterSlot& slot);

// Copies of all parameters in a flat buffer, in slot order; divided by `divisor`.
void append_parameters(const Stage& stage, const at::Tensor& flat, double divisor,
                       std::vector<at::Tensor>& out);

// A new flat buffer that holds `parameters`, which are in slot order.
at::Tensor flat_of(const Stage& stage, const Tensors& parameters);

// The elementwise sum of the absolute values of `sums`, in float64, divided by `samples`.
at::Tensor magnitude_of(const Tensors& sums, double samples);

// Indices of the ranks, ascending by rank: the order in which replicas' gradients are added up.
std::vector<std::size_t> by_rank(const std::vector<int>& ranks);

// The sum of all replicas' sums, which are zero afterwards; stays valid until they are used again.
at::Tensor take_sum(std::vector<at::Tensor>& sums, const std::vector<std::size_t>& order);

// For each of a step's microbatches, the replica of `stage` that runs it. Replicas are numbered by
// rank. `schedule` has a flush.
std::vector<std::size_t> replica_of_microbatch(const Model& model, const Plan& plan,
                                               const Schedule& schedule, int stage);

// One microbatch on its way through the stages: forward in stage order, then backward in reverse.
class MicrobatchPass {
 public:
  explicit MicrobatchPass(Batch batch) : batch_(std::move(batch)) {}

  void forward(const Stage& stage, const LayerContext& context, const WeightViews& weights,
               LossSums& loss);
  // `stage` is the last one whose forward has run and whose backward has not.
  void backward(const Stage& stage, const WeightViews& weights, const WeightViews& sums);

 private:
  using BorderKey = std::pair<int, int>;  // producer and output

  Batch batch_;
  std::vector<Stash> stashes_;
  std::map<BorderKey, at::Tensor> activations_;
  std::map<BorderKey, Tensors> gradients_;  // of each consumer stage, the last one first
};

}  // namespace millrace::internal
