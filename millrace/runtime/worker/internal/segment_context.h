// SegmentContext: state that all stages of a rank share during one training segment. It maps the
// schedule's microbatch and step numbers to those of the feed, and loads the batches.
//
// Used from the rank's thread only.
#pragma once

#include <cstdint>
#include <memory>
#include <set>
#include <utility>
#include <vector>

#include "millrace/planning/schedule/policy.h"
#include "millrace/runtime/stage/stage_passes.h"
#include "millrace/runtime/worker/internal/device_reads.h"
#include "millrace/runtime/worker/loader.h"
#include "millrace/runtime/worker/worker.h"

namespace millrace::internal {

class SegmentContext final : public RankMicrobatches {
 public:
  // `stages` are those of `rank`. The setup and the segment must outlive the context.
  SegmentContext(const WorkerSetup& setup, const TrainSegment& segment, int rank,
                 const std::vector<std::unique_ptr<HeldStage>>& stages);

  const WorkerSetup& setup() const { return setup_; }
  const TrainSegment& segment() const { return segment_; }
  const ActionList& actions() const { return actions_; }
  const PolicyEntry& policy() const { return policy_; }
  bool flushes() const { return lowered_.flush; }
  double clip() const { return clip_; }
  bool skips() const { return skips_; }  // the current update
  // Decides clip(), skips() and the next loss scale from the norm of the mean gradient.
  void set_gradient_norm(double norm);

  const LossScale& loss_scale() const { return loss_scale_; }
  // The factor on the loss sum in backward passes up to the next NORM; 1 without loss scaling.
  double backward_factor() const {
    return setup_.train.scales_loss() ? loss_scale_.scale / static_cast<double>(setup_.train.batch)
                                      : 1.0;
  }
  // The one in the gradients of the current update.
  double update_factor() const { return update_factor_; }

  // [train] on_nonfinite is "stop", or "skip".
  bool stops_on_nonfinite() const { return stops_on_nonfinite_; }
  bool skips_on_nonfinite() const { return skips_on_nonfinite_; }
  // Remembers a microbatch's loss if the update must be skipped for it. Throws kDiverged if the
  // step must fail for it.
  void note_loss(int64_t microbatch, double loss);
  // Whether there was such a loss in a step up to `last_step` since the last call.
  bool take_nonfinite_loss(int64_t last_step);

  // The action that a failure is attributed to.
  void begin_action(const Action& action) { action_ = action; }
  bool recovers() const { return segment_.failures != nullptr; }
  // In a catch block: the step has failed. See log_current_exception().
  void fail(int64_t step);
  void log_failure(int64_t microbatch) override { fail(step_of(microbatch)); }
  bool has_failed(int64_t step) const { return failed_.contains(step); }
  // A pass has failed, here or in a neighbour. The other passes of its step compute nothing.
  void abandon(int64_t microbatch) override;
  bool is_abandoned(int64_t microbatch) const override {
    return abandoned_.contains(step_of(microbatch));
  }
  // In an atomic segment, a rank has failed: all skip the current update and stop.
  void reject() { rejected_ = skips_ = true; }
  bool rejected() const { return rejected_; }

  // See DeviceReads. A failure in `use` is attributed to the current action.
  void read_later(const at::Tensor& value, DeviceReads::Use use);
  void finish_reads() { reads_.finish(); }
  void end_step() { reads_.end_step(); }

  // Returns false if the segment ends before `step`. Under dynamic load balancing, also fetches
  // the replica's next assignment.
  bool enter_step(int replica, int64_t step);

  int64_t step_of(int64_t microbatch) const { return microbatch / microbatches_per_step_; }
  // The number that a microbatch has in the action list, whose steady state is repeated.
  std::size_t list_index(int64_t microbatch) const {
    return static_cast<std::size_t>(microbatch -
                                    segment_.schedule->steady.microbatches.shift(microbatch));
  }
  std::size_t num_list_indices() const { return num_list_indices_; }
  bool runs(int stage, int64_t microbatch) const override {
    const std::vector<bool>& flags = microbatches_[static_cast<std::size_t>(stage)].runs;
    return !flags.empty() && flags[list_index(microbatch)];
  }
  // The feed's number for a microbatch. The two differ only under dynamic load balancing.
  int64_t feed_index(int stage, int64_t microbatch) const;
  int64_t samples(int stage, int64_t microbatch) const override {
    return segment_.feed->part_samples(feed_index(stage, microbatch));
  }
  int64_t feed_step(int64_t step) const {
    return segment_.dealer == nullptr ? step : assignment_.step;
  }
  // Whether the run's steps reach a multiple of aggregate_every with this STEP.
  bool ends_aggregation_interval(const Action& action) const {
    return (segment_.first_step + step_of(action.last) + 1) / aggregation_interval_ >
           (segment_.first_step + step_of(action.first)) / aggregation_interval_;
  }
  // Step number, sample counts and learning rate of the update that applies the given steps, and
  // the settings of its parameter groups.
  std::pair<Update, std::vector<OptimizerSettings>> describe_update(int stage, int64_t first_step,
                                                                    int64_t last_step) const;

  // The batch with the feed's number `index`; empty if the stage needs neither inputs nor targets.
  Batch load(const Stage& stage, int64_t index);
  // Seconds spent waiting for prefetched batches since the last call.
  double take_load_wait_s() { return loader_ == nullptr ? 0.0 : loader_->take_wait_s(); }

 private:
  struct StageMicrobatches {
    std::vector<bool> runs;  // by list index; empty if the rank does not hold the stage
    // Dynamic load balancing only: the list indices of each replica, and the position of each of
    // this replica's within its block.
    std::vector<std::vector<int64_t>> blocks;
    std::vector<std::size_t> position_in_block;
  };

  StageMicrobatches microbatches_of(const HeldStage& held) const;
  bool enter_fixed_step(int64_t step);

  const WorkerSetup& setup_;
  const TrainSegment& segment_;
  const int rank_;
  const LoweredSchedule& lowered_;
  const PolicyEntry& policy_ = find_policy(lowered_.policy);
  const ActionList& actions_;
  const int64_t microbatches_per_step_;
  const int64_t aggregation_interval_ = aggregation_interval(setup_.policy_options);
  const bool stops_on_nonfinite_ =
      setup_.train.on_nonfinite == "stop" && !setup_.train.scales_loss();
  const bool skips_on_nonfinite_ = skips_nonfinite(setup_.train);
  std::size_t num_list_indices_ = 1;
  std::vector<StageMicrobatches> microbatches_;  // by stage
  Dealer::Part assignment_;                      // of the current step
  double clip_ = 1;                              // gradient clipping factor from the last NORM
  bool skips_ = false;
  bool rejected_ = false;
  Action action_{};
  std::set<int64_t> failed_;     // steps
  std::set<int64_t> abandoned_;  // some of these
  DeviceReads reads_{setup_.computes_on};
  LossScale loss_scale_ = segment_.loss_scale;
  double update_factor_ = 1;
  std::set<int64_t> nonfinite_losses_;  // steps
  std::unique_ptr<Loader> loader_;      // null without prefetching
};

}  // namespace millrace::internal
