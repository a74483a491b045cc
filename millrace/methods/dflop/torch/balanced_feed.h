// BalancedFeed: the steps of a DatasetFeed, with each step's samples assigned to its microbatches
// by their sizes (step_assignment.h). A step is solved when it is first asked for, usually by a
// loader thread ahead of training. Every process finds the same assignment without a message.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <span>
#include <vector>

#include "millrace/methods/dflop/step_assignment.h"
#include "millrace/runtime/worker/feed.h"

namespace millrace {

struct BalancedStep {
  std::vector<int64_t> indices;  // of the samples, microbatch after microbatch
  std::vector<int64_t> starts;   // of each microbatch among them, and one past the last
};

// Throws Error(kInvalidArgument) for a sample without a size, or with a negative one.
std::vector<SampleSize> sample_sizes(const Dataset& dataset, std::span<const int64_t> indices);

BalancedStep balance_step(const Dataset& dataset, const SizeWeights& weights,
                          std::span<const int64_t> indices, const StepLayout& layout);

class BalancedFeed final : public Feed {
 public:
  // As DatasetFeed. `sized` gives the sizes, and `dataset` the samples: the same, or its view for
  // an epoch. Both and the model outlive the feed.
  BalancedFeed(const Dataset& sized, const Dataset& dataset,
               std::shared_ptr<const std::vector<int64_t>> order, int64_t batch, int64_t first_step,
               const StepLayout& layout, const Model& model);

  int64_t step_samples(int64_t step) const override;
  Batch part(int64_t microbatch) const override;
  int64_t part_samples(int64_t microbatch) const override;
  int64_t first_place(int64_t microbatch) const override;

 private:
  std::shared_ptr<const BalancedStep> step_of(int64_t microbatch) const;

  const Dataset& sized_;
  const Dataset& dataset_;
  std::shared_ptr<const std::vector<int64_t>> order_;
  int64_t batch_;
  int64_t first_step_;
  StepLayout layout_;
  SizeWeights weights_;
  at::ScalarType dtype_;

  mutable std::mutex mutex_;
  mutable std::map<int64_t, std::shared_ptr<const BalancedStep>> recent_;  // by step
};

}  // namespace millrace
