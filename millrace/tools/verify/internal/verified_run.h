// VerifiedRun: the steps that `verify` runs, as the references and the report see them. Constant
// once made.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "millrace/comm/world.h"
#include "millrace/core/schedule.h"
#include "millrace/data/order.h"
#include "millrace/runtime/train/prepare.h"
#include "millrace/tools/verify/hooks.h"
#include "millrace/tools/verify/internal/codec_error.h"

namespace millrace::internal {

// Equal sums in another order differ in their last bits only.
constexpr double kFloat64Tolerance = 1e-9;
constexpr double kFloat32Tolerance = 1e-4;

class VerifiedRun {
 public:
  // The last `steps` steps of epoch 0; where a step is an epoch, the first `steps` epochs. The
  // arguments outlive it. `joined`: null for one process.
  VerifiedRun(const ResolvedRun& resolved, const Schedule& its_schedule, int64_t steps,
              World* joined);

  bool leads() const { return world == nullptr || world->leads(); }
  bool has_own_reference() const { return hooks.reference != nullptr; }
  bool is_float64() const { return job.model().dtype() == at::kDouble; }
  double tolerance() const { return is_float64() ? kFloat64Tolerance : kFloat32Tolerance; }
  // Whether replicas exchange anything but sums of gradients.
  bool needs_rule_oracle() const { return job.plan.rule != "bsp" && job.plan.max_replicas() > 1; }
  bool shares_batch_statistics() const;  // see synchronizes_batch_norm()

  // A stage without tensor parallelism.
  const Stage& stage(int index) const { return stages_.at(static_cast<std::size_t>(index)); }
  int num_replicas(int stage) const;
  // How many of a stage's ranks each process has, for the processes that have any.
  std::vector<int> ranks_per_process(int stage) const;
  CodecError codec_error(int stage) const;

  // `step` counts from 0 within the verified steps.
  const Dataset& data() const { return augmented_ ? *augmented_ : *job.data().train; }
  const int64_t* indices(int64_t step) const;
  int64_t step_size(int64_t step) const { return order.step_size(first_step + step); }
  Batch batch(int64_t step) const;
  double lr(int64_t step) const;

  const ResolvedRun& job;
  const Schedule& schedule;
  World* const world;
  const VerifyHooks hooks;
  const Plan shard_plan;                       // as the ranks of tensor shard 0 see it
  const std::vector<std::vector<int>> layers;  // by stage
  const SampleOrder order;
  const int64_t num_steps;
  const int64_t first_step;

 private:
  bool step_is_epoch() const { return hooks.step_is_epoch != nullptr && hooks.step_is_epoch(job); }

  std::vector<Stage> stages_;
  std::vector<int64_t> epoch_;          // sample indices, in order
  std::unique_ptr<Dataset> augmented_;  // null: the training set as it is
};

}  // namespace millrace::internal
