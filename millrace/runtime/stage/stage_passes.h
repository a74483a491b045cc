// StagePasses: runs the passes of one stage on one rank. It holds the microbatches in flight,
// recomputes their activations, and moves tensors and gradients to and from other stages.
//
// It owns no weights and no data. Training (worker/internal/stage_executor), evaluation and calls
// (call/internal/rank_pass) supply those for each pass. Used from the rank's thread only.
//
// A microbatch that is empty or has failed computes nothing, but takes part in every message and
// collective, so that no other rank waits for it.
#pragma once

#include <c10/util/FunctionRef.h>

#include <cstdint>
#include <unordered_map>
#include <vector>

#include "millrace/runtime/stage/batch_norm_group.h"
#include "millrace/runtime/stage/internal/slots.h"
#include "millrace/runtime/stage/neighbours.h"

namespace millrace {

// What the stages of a rank share about their microbatches.
class RankMicrobatches {
 public:
  virtual ~RankMicrobatches() = default;

  virtual bool runs(int stage, int64_t microbatch) const = 0;  // on this rank
  virtual int64_t samples(int stage, int64_t microbatch) const = 0;
  // Called in a catch block when a pass fails. Rethrows if the rank cannot continue.
  virtual void log_failure(int64_t microbatch) = 0;
  // The microbatch has failed, here or on another rank. Others may be abandoned with it.
  virtual void abandon(int64_t microbatch) = 0;
  virtual bool is_abandoned(int64_t microbatch) const = 0;
};

struct StagePassesSetup {
  int index = 0;  // of the stage
  const Stage& stage;
  const StageBorders& borders;
  const LoweredSchedule& schedule;
  int64_t window = 1;  // the microbatches in flight lie within this many consecutive ones
  Recompute recompute = Recompute::kNothing;
  ReserveMemory reserve{};              // see Stash
  std::vector<int> batch_norm_ranks{};  // these two are BatchNormGroup's arguments
  BatchNormRounds* batch_norm_rounds = nullptr;
  const LinkCodecs* codecs = nullptr;  // null: nothing is compressed
  Recorder* recorder = nullptr;        // of the messages; may be null
  bool sends_distinct_rows = false;    // see Neighbours
};

class StagePasses {
 public:
  using Slot = internal::Slot;
  // The callbacks are part of a pass: they run only if it computes, and their exceptions fail it.
  // Returns the microbatch's data, and fills in the context of its forward pass.
  using Load = c10::function_ref<Batch(LayerContext&)>;
  // Takes the loss or, from the slot, the model's outputs.
  using AfterForward = c10::function_ref<void(const Batch&, LossSums&)>;
  // Runs after any recomputation, and may set the stash's loss gradients. Returns a hook or none.
  using BeforeGradients = c10::function_ref<LayerDone()>;

  // Everything that the arguments refer to outlives the object.
  StagePasses(const StagePassesSetup& setup, RankMicrobatches& rank, Communicator& communicator);

  // If `consumer`, a stage of the same rank, takes outputs of this one, returns true and passes
  // them and their gradients without messages. Neither object may move afterwards.
  bool connect(StagePasses& consumer);

  Slot& slot(int64_t microbatch) { return slots_.at(microbatch); }
  // The slot, with the number of samples that `pass` will compute.
  Slot& begin(ActionKind pass, int64_t microbatch);

  // Returns false if the microbatch is empty or has failed. Follow it with pass_outputs().
  bool forward(Slot& slot, PassParameters& parameters, Load load, AfterForward after);
  // B or I. Follow it with pass_gradients() and end().
  void backward(ActionKind pass, Slot& slot, PassParameters& parameters, Load reload,
                BeforeGradients before);
  // W, of these microbatches at once. It calls `before` even if all are empty, and a failure
  // abandons none of them. Follow it with end().
  void weight_gradient(c10::ArrayRef<Slot*> slots, PassParameters& parameters,
                       BeforeGradients before);

  // Give a slot's tensors to the connected stages that run its microbatch.
  void pass_outputs(Slot& slot);
  void pass_gradients(Slot& slot);
  // After B, I or W. The slot is freed once its passes are done and its gradients have left.
  void end(ActionKind pass, Slot& slot);
  void release_if_done(Slot& slot) const;

  // SEND and RECV. With `group`, as Neighbours::send().
  void send(const Action& action, const std::vector<PostedReceive>* group = nullptr);
  void receive(const Action& action);

  bool shares_batch_norm() const { return batch_norm_.is_shared(); }
  void drain() { batch_norm_.drain(); }  // after the last action of a list
  // Adds the size of every stashed tensor, keyed by storage so that shared ones count once.
  void count_stash(std::unordered_map<const void*, int64_t>& bytes_by_storage) const;

 private:
  bool compute_or_skip(Pass pass, Slot& slot, PassParameters& parameters,
                       c10::function_ref<void(PassParameters&)> compute);
  Tensors run_layers(Slot& slot, const Batch& batch, const LayerContext& context,
                     PassParameters& parameters, LossSums& sums);
  void restore_stash(Slot& slot, PassParameters& parameters, Load reload);

  const int index_;
  const Stage& stage_;
  const StageBorders& borders_;
  const Recompute recompute_;
  const ReserveMemory reserve_;
  const bool sends_gradients_;
  RankMicrobatches& rank_;
  Neighbours neighbours_;
  BatchNormGroup batch_norm_;
  internal::SlotRing slots_;
  std::vector<StagePasses*> consumers_;  // on this rank
  std::vector<StagePasses*> producers_;  // on this rank
  Tensors scratch_buffers_;              // take the buffer updates of recomputed forward passes
};

}  // namespace millrace
