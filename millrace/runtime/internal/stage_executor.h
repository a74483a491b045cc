// StageExecutor: runs the forward and backward passes of one stage, with activation checkpointing,
// and owns the stashes and boundary tensors of its microbatches in flight.
//
// One object per stage and segment, used from the rank's thread only.
#pragma once

#include <functional>
#include <unordered_map>
#include <utility>
#include <vector>

#include "millrace/runtime/batch_norm_group.h"
#include "millrace/runtime/internal/segment_context.h"
#include "millrace/runtime/internal/slots.h"
#include "millrace/runtime/internal/tied_relay.h"
#include "millrace/runtime/update/update_strategy.h"

namespace millrace::internal {

class StageExecutor {
 public:
  // All references must outlive the executor. `before_backward` is called when the stashes are at
  // their largest: after recomputation, before the gradients are computed.
  StageExecutor(HeldStage& held, SegmentContext& context, UpdateStrategy& update,
                Neighbours neighbours, TiedRelay ties, BatchNormGroup batch_norm,
                std::function<void()> before_backward);

  // If `consumer`, a stage of the same rank, takes outputs of this one, passes them and their
  // gradients directly instead of by message.
  void connect(StageExecutor& consumer);

  // Each runs all microbatches of the action and returns their number of samples.
  int64_t forward(const Action& action);
  int64_t backward(const Action& action);  // B, or I for the input gradient only
  int64_t weight_gradient(const Action& action);

  void send(const Action& action, const std::vector<PostedReceive>* group = nullptr);
  void receive(const Action& action);
  Transfer send_halo(const Action& action);
  Transfer receive_halo(const Action& action);

  void end_segment() { batch_norm_.drain(); }
  TiedRelay& ties() { return ties_; }

  // Adds the size of every stashed tensor, keyed by storage so that shared ones count once.
  void count_stash(std::unordered_map<const void*, int64_t>& bytes_by_storage) const;

 private:
  // Calls `compute`, or `skip` for a microbatch that is empty or has failed. Both take the
  // parameters. A slot has no samples after a failure.
  template <typename Compute, typename Skip>
  void run_pass(Slot& slot, PassParameters& parameters, const Compute& compute, const Skip& skip);
  void drop_if_abandoned(Slot& slot) const;
  void check_variances(int64_t microbatch);
  // `index` is the feed's number. `batch` is null while the feed still has the microbatch.
  void note_loss(int64_t microbatch, int64_t index, const LossSums& sums, const Batch* batch);
  void report_loss(int64_t index, const LossSums& sums);
  void read_loss_later(Slot& slot, int64_t index, const LossSums& counts);
  void forward_microbatch(Slot& slot, int64_t version);
  void update_idle_buffers(int64_t microbatch);
  Tensors run_layers(Slot& slot, PassParameters& parameters, at::TensorList buffers,
                     at::TensorList accumulators, bool backward_follows, LossSums& sums);
  PassParameters& parameters_of(Pass pass, int64_t version);
  const WeightViews& backward_weights(int64_t version);
  void skip_backward(Pass pass, PassParameters& parameters);
  void prepare_backward(Slot& slot, PassParameters& parameters);
  void pass_outputs(Slot& slot);
  void pass_gradients(Slot& slot);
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
  const Recompute recompute_;
  const bool backward_follows_;  // see LayerContext
  Neighbours neighbours_;
  TiedRelay ties_;
  BatchNormGroup batch_norm_;
  std::function<void()> before_backward_;
  SlotRing slots_;
  std::vector<StageExecutor*> consumers_;  // on this rank
  std::vector<StageExecutor*> producers_;  // on this rank
  Tensors scratch_buffers_;                // take the buffer updates of recomputed forward passes
  at::Tensor blended_;                     // weights under policy "blend"
  WeightViews blended_views_;
  std::pair<int64_t, int64_t> blended_versions_{kNone, kNone};  // the stale one and the newest
  WholeParameters whole_{nullptr, nullptr};  // of the current action, without ZeRO
};

}  // namespace millrace::internal
