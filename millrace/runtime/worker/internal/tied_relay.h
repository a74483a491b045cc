// TiedRelay: weights that are tied across stages, under a schedule without a flush.
//
// Stages cannot sum gradients for a common update there: a later stage would wait for an earlier
// one, which drains the pipeline. So only the owner's stage trains the weight. For each microbatch,
// the other stages use the values that the owner's forward pass read, and return their gradient
// before its backward pass. The weight is therefore exactly as stale as the owner's other weights.
// Both messages follow the microbatch's own direction, so they cannot deadlock, and a drain leaves
// none behind. The microbatches of a step share them where they can.
//
// A copy's place in its stage's flat buffer gets no gradient, and is valid only from the end of a
// segment to the next update. Its optimizer state is unused.
//
// One object per stage and segment, used from the rank's thread only.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <utility>
#include <vector>

#include "millrace/model/pass_parameters.h"
#include "millrace/runtime/worker/internal/segment_context.h"

namespace millrace::internal {

class TiedRelay final : public PassParameters {
 public:
  // The arguments must outlive it. With a flush it does nothing.
  TiedRelay(HeldStage& held, const SegmentContext& context, Communicator& communicator);

  // Called for every microbatch, also an empty or failed one. They return `own` with the copies
  // replaced, which is valid until the next call.
  PassParameters& before_forward(int64_t microbatch, int64_t version, PassParameters& own);
  PassParameters& before_backward(int64_t microbatch, PassParameters& own);
  void after_backward(int64_t microbatch);
  // Gives the copies the owner's newest values. Collective over the stages that share a weight.
  void end_segment();
  // Since the last call.
  Transfer take_transfer() { return std::exchange(transfer_, Transfer{}); }

  const Tensors& weights(int layer) override;
  const Tensors& sums(int layer) override;

 private:
  // Of one microbatch.
  struct Route {
    int owner_rank = -1;
    int copy_rank = -1;
    int64_t version = kNone;  // that the owner's forward reads, as listed
    bool sends_weight = false;
    bool returns_gradient = false;
  };
  // One weight, between its owner's stage and one other.
  struct Link {
    int32_t number = 0;  // the same on all ranks
    int other_stage = 0;
    const ParameterSlot* slot = nullptr;  // of this stage
    std::vector<Route> routes{};          // by list index
  };
  struct Copy {
    Link link;
    int layer = 0;                              // in the stage
    std::size_t place = 0;                      // among that layer's parameters
    at::Tensor received{};                      // last
    std::map<int64_t, at::Tensor> in_flight{};  // the weight, by microbatch
    at::Tensor gradient{};                      // not returned yet
  };

  void add_copy(Link link);
  ActionList passes_of(int rank, int stage, ActionKind kind) const;
  std::vector<Route> find_routes(int owner_stage, int copy_stage) const;
  PassParameters& with_copies(int64_t microbatch, PassParameters& own);
  void send(const Link& link, int to, int64_t microbatch, at::Tensor tensor);
  at::Tensor receive(const Link& link, int from, int64_t microbatch);

  HeldStage& held_;
  const SegmentContext& context_;
  Communicator& communicator_;
  std::vector<Link> owned_;  // ascending by the other stage
  std::vector<Copy> copies_;
  Transfer transfer_;
  // Of the current pass. The maps have the layers in which something is replaced.
  PassParameters* own_ = nullptr;
  std::map<int, Tensors> weights_;
  std::map<int, Tensors> sums_;
};

}  // namespace millrace::internal
