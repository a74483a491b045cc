// UpdateStrategy: turns the gradient sums of one stage into its next weight version. A stage is
// local (one replica), replicated (an exchange rule), in shared memory (`bsp` on threads) or
// sharded (ZeRO).
//
// One object per stage and segment, used from the rank's thread only.
#pragma once

#include <memory>
#include <vector>

#include "millrace/runtime/worker/internal/segment_context.h"

namespace millrace::internal {

class UpdateStrategy {
 public:
  virtual ~UpdateStrategy() = default;

  virtual void begin_segment() {}
  virtual void end_segment() {}

  // Receives the loss of each microbatch; last stage only.
  virtual void add_loss(const LossSums& /*sums*/) {}
  // The per-layer callback for the backward pass of `microbatch`; empty unless the reduction
  // overlaps with that pass.
  virtual LayerDone gradient_hook(int64_t /*microbatch*/) { return {}; }

  // The schedule's actions. reduce(), gather() and free() throw kInternal where they do not apply.
  virtual Transfer reduce(const Action& action);
  virtual Transfer step(const Action& action) = 0;
  virtual Transfer gather();
  virtual void free();
  // This rank's share of the gradient, for the global norm.
  virtual Tensors counted_gradients() = 0;
  // The step fails if the gradient that `action` is about to use is not finite. If the segment
  // recovers from that, the gradient becomes zero. On a device, both happen when the context
  // finishes its reads.
  virtual void check_gradient(const Action& action) = 0;

  // True if step() may be queued on the device before its losses and its check have been read.
  virtual bool runs_ahead() const = 0;
  // True if reduce() already changes weights or a rule's state.
  virtual bool updates_in_reduce() const { return false; }
  // True if step() itself waits for the emulated device.
  virtual bool emulates_step_time() const { return false; }
  // Asynchronous reductions that completed since the last call.
  virtual std::vector<BesideReduction> take_async_reductions() { return {}; }
};

// `held` and `context` must outlive the result.
std::unique_ptr<UpdateStrategy> make_update_strategy(HeldStage& held, SegmentContext& context);

}  // namespace millrace::internal
