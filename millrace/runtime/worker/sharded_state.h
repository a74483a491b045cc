// ShardedState: one replica's weights and gradient sums of a ZeRO stage. It gathers and reduces
// them unit by unit (worker/update/shard_layout.h), at one of two times:
// - per visit: GATHER gathers all units, FREE frees them, and REDUCE reduces all of them;
// - layerwise: a pass gathers a unit before its first layer, while the next unit is on its way, and
//   frees it after its last. A backward then starts the unit's reduction and goes on.
//
// Part of a HeldStage; used from the rank's thread only. Source: "ZeRO: Memory Optimizations Toward
// Training Trillion Parameter Models" (SC'20), sections 5 and 7.
//
// No barrier is needed: a shared buffer is overwritten only after receiving data that its readers
// sent after reading it.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <functional>
#include <optional>
#include <vector>

#include "millrace/comm/exchange/shard_group.h"
#include "millrace/core/plan.h"
#include "millrace/model/pass_parameters.h"
#include "millrace/runtime/worker/update/shard_layout.h"
#include "millrace/runtime/worker/versions.h"

namespace millrace {

class ShardedState final : public PassParameters {
 public:
  // What the stage keeps whole. All of it outlives the state.
  struct Whole {
    const Stage& stage;
    WeightVersions& versions;           // has no buffer under zero-3
    const at::Tensor& gradient;         // defined under zero-1 only
    const WeightViews& gradient_views;  // of `gradient`
  };
  // Under zero-3, initializes the replica's shard of the weights from `seed`.
  ShardedState(Shard shard, ShardGroup group, const Whole& whole, int64_t unit_bytes,
               uint64_t seed);

  // Before a segment. If `layerwise`, all replicas must run the same passes; see Stage::skip().
  // `on_allocation` is called whenever a unit has become whole.
  void begin_segment(bool layerwise, std::function<void()> on_allocation = {});

  // The schedule's actions. Collective.
  void gather();
  void free();
  void reduce();

  void enter(Pass pass, int layer) override;
  const Tensors& weights(int layer) override;
  const Tensors& sums(int layer) override;
  void leave(Pass pass, int layer) override;

  const ShardLayout& layout() const { return layout_; }
  bool shards_weights() const { return shard_ == Shard::kZero3; }
  // The buffers with the replica's shard: packed if that state is sharded, else whole.
  at::Tensor weights();
  at::Tensor gradient() const;
  // A whole copy of one of these two, made of every replica's shard. Collective.
  at::Tensor join(const at::Tensor& buffer);

  // What was sent and waited since the last call.
  Transfer take_transfer() { return group_.take_transfer(); }
  // Bytes that this object holds now.
  int64_t weight_bytes() const;
  int64_t gradient_bytes() const;

 private:
  // The weights or the gradient of one unit, while they are whole.
  struct UnitBuffer {
    at::Tensor flat;
    WeightViews views;
  };
  struct Reduction {
    std::size_t unit = 0;
    ShardGroup::Pending pending;
  };

  const ShardLayout::Unit& unit(std::size_t index) const { return layout_.units()[index]; }
  const Tensors& views_of(const std::vector<UnitBuffer>& buffers, int layer) const;
  void hold(std::size_t index, at::Tensor flat, UnitBuffer& buffer);
  ShardGroup::Pending start_gather(std::size_t index);
  at::Tensor take_gather_buffer(int64_t elements);
  void gather_next(Pass pass);
  void free_unit(std::size_t index);
  void prepare_sums(std::size_t index);
  void start_reduction(std::size_t index);
  void finish_reduction();

  Shard shard_;
  ShardGroup group_;
  Whole whole_;
  ShardLayout layout_;
  at::Tensor weights_;   // packed; zero-3 only
  at::Tensor gradient_;  // packed; zero-2 and zero-3 only

  // By layer: the units that it is the first, and the last, to need.
  std::vector<std::vector<std::size_t>> first_needed_;
  std::vector<std::vector<std::size_t>> last_needed_;
  std::vector<std::size_t> unit_of_layer_;
  std::vector<std::size_t> backward_order_;  // of the units' gathers

  bool layerwise_ = false;
  std::function<void()> on_allocation_;
  std::vector<UnitBuffer> unit_weights_;
  std::vector<UnitBuffer> unit_sums_;
  Tensors spare_;                 // gather buffers to reuse
  std::size_t num_gathered_ = 0;  // units, in this pass
  ShardGroup::Pending prefetch_;  // of the next unit of this pass
  std::optional<Reduction> reduction_;
};

}  // namespace millrace
