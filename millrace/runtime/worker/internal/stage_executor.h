// StageExecutor: trains one stage through StagePasses. It gives each pass its batch and its weight
// version, reports the losses, and runs halo exchanges and the schedule's custom operations.
//
// One object per stage and segment, used from the rank's thread only.
#pragma once

#include <functional>
#include <utility>
#include <vector>

#include "millrace/runtime/stage/stage_passes.h"
#include "millrace/runtime/worker/internal/segment_context.h"
#include "millrace/runtime/worker/internal/tied_relay.h"
#include "millrace/runtime/worker/update/update_strategy.h"

namespace millrace::internal {

class StageExecutor {
 public:
  // All references must outlive the executor. `before_backward` is called when the stashes are at
  // their largest: after recomputation, before the gradients are computed.
  StageExecutor(HeldStage& held, SegmentContext& context, UpdateStrategy& update,
                const StagePassesSetup& passes, Communicator& communicator,
                std::function<void()> before_backward);

  void connect(StageExecutor& consumer);  // see StagePasses::connect()

  // Each runs all microbatches of the action and returns their number of samples.
  int64_t forward(const Action& action);
  int64_t backward(const Action& action);  // B, or I for the input gradient only
  int64_t weight_gradient(const Action& action);

  void send(const Action& action, const std::vector<PostedReceive>* group = nullptr);
  Transfer send_halo(const Action& action);
  Transfer receive_halo(const Action& action);

  StagePasses& passes() { return passes_; }
  TiedRelay& ties() { return ties_; }

 private:
  void check_variances(int64_t microbatch);
  // `index` is the feed's number. `batch` is null while the feed still has the microbatch.
  void note_loss(int64_t microbatch, int64_t index, const LossSums& sums, const Batch* batch);
  void report_loss(int64_t index, const LossSums& sums);
  void read_loss_later(const Slot& slot, int64_t index, const Batch& batch, const LossSums& counts);
  void forward_microbatch(Slot& slot, int64_t version);
  void update_idle_buffers(int64_t microbatch);
  Batch load(int64_t microbatch, LayerContext& layer_context);
  PassParameters& parameters_of(Pass pass, int64_t version);
  const WeightViews& backward_weights(int64_t version);
  void scale_loss_gradients(Stash& stash) const;
  const Feed& feed() const;
  // Whether the first input's gradient goes through the halo. It is then taken out only when the
  // previous stage needs it, so that it includes what peers have sent by then.
  bool stores_gradients() const {
    return held_.halo != nullptr && held_.stage.inputs().front().needs_gradient;
  }
  void take_stored_gradient(Slot& slot);
  void fetch_stored_gradients(int64_t microbatch);

  HeldStage& held_;
  SegmentContext& context_;
  UpdateStrategy& update_;
  const bool backward_follows_;  // see LayerContext
  StagePasses passes_;
  TiedRelay ties_;
  std::function<void()> before_backward_;
  std::vector<StageExecutor*> halo_consumers_;  // those on this rank that store gradients
  at::Tensor blended_;                          // weights under policy "blend"
  WeightViews blended_views_;
  std::pair<int64_t, int64_t> blended_versions_{kNone, kNone};  // the stale one and the newest
  WholeParameters whole_{nullptr, nullptr};  // of the current action, without ZeRO
};

}  // namespace millrace::internal
