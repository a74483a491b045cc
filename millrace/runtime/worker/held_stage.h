// HeldStage: what a rank keeps of one of its stages: weights in all live versions, gradient sums,
// optimizer state, buffers, and the exchange with the stage's other ranks.
//
// Used from the rank's thread only.
#pragma once

#include <memory>
#include <utility>
#include <vector>

#include "millrace/comm/communicator.h"
#include "millrace/comm/exchange/exchange.h"
#include "millrace/model/optim/optimizer.h"
#include "millrace/model/stage.h"
#include "millrace/runtime/stage/batch_norm_rounds.h"
#include "millrace/runtime/stage/neighbours.h"
#include "millrace/runtime/stage/stage_peers.h"
#include "millrace/runtime/worker/halo.h"
#include "millrace/runtime/worker/sharded_state.h"
#include "millrace/runtime/worker/update/shared_update.h"
#include "millrace/runtime/worker/versions.h"

namespace millrace {

struct WorkerSetup;

// For RuleConfig::matrices.
std::vector<WeightMatrix> weight_matrices(const Stage& stage);

// Which layers of the model make a stage, and which ranks hold it.
struct StageSetup {
  int stage = 0;
  std::vector<int> layers;        // by index
  int replica = 0;                // of this rank, among the stage's
  std::vector<int> replicas;      // world ranks, ascending; of split layers those of the same part
  Shard shard = Shard::kNothing;  // what they divide, where there are several
  int part = 0;                   // of split layers
  std::vector<int> parts{};       // world ranks of the replica's parts, in order; empty: not split
  LayerSplits layer_splits{};     // as the plan's
  int64_t unit_bytes = kShardUnitBytes;  // up to which ZeRO merges layers
  HaloFactory make_halo{};               // empty unless the stage has halo actions
};

struct HeldStage {
  // Collective over the stage's replicas when there are several, and over a replica's parts.
  HeldStage(const WorkerSetup& worker, const StageSetup& setup, Communicator& communicator);

  // Makes `exchange`. Collective over the replicas.
  void start_exchange(const WorkerSetup& worker, const StageSetup& setup,
                      Communicator& communicator);

  // The ranges of the flat buffer that this rank updates, and the gradient sums of a part of one.
  std::vector<ShardRange> updated_ranges() const;
  at::Tensor reduced_gradient(ShardRange range) const;
  // The parts of them that count for the norm. Part 0 counts what all parts have, and a tied
  // parameter counts at its owner.
  Tensors counted_gradients() const;
  // Where split layers meet; null where none are.
  LayerPeers* layer_peers() const { return peers.get(); }

  int index;
  int replica;
  int part;
  int place;  // of the rank, among all of the stage, replicas' parts one beside another
  std::unique_ptr<StagePeers> peers;
  Stage stage;
  StageBorders borders;
  WeightVersions versions;
  std::unique_ptr<Optimizer> optimizer;
  at::Tensor gradient;  // flat sums; undefined under zero-2 and zero-3
  WeightViews gradient_views;
  bool keeps_gradient = false;  // the last segment left its mean gradient there
  Tensors buffers;             // in buffer_slots() order: no versions, updated in order of forwards
  Tensors accumulators;        // of train.batch_norm = "deferred"; else empty
  int64_t buffer_samples = 0;  // that went through training forwards since average_buffers()
  std::unique_ptr<Exchange> exchange;     // null for a single replica and for a sharded stage
  std::unique_ptr<ShardedState> sharded;  // null: all of it is here
  std::unique_ptr<Group> buffer_group;    // of the replicas, where there are buffers; else null
  std::unique_ptr<BatchNormRounds> batch_norm_rounds;  // may be null
  // Takes the place of `exchange` in every update, for replicas that share memory; else null.
  std::unique_ptr<SharedUpdate> shared_update;
  bool shares_weights = false;  // all those replicas have the same buffer
  std::unique_ptr<Halo> halo;   // of a halo stage; else null

  // The weights that the replicas agree on; undefined where these are their own newest. Collective
  // over the replicas.
  at::Tensor settled() {
    return exchange == nullptr ? at::Tensor() : exchange->settle(versions.newest());
  }

  // Gives all replicas the mean of their buffers, each weighing by what it saw since the last time.
  // Collective over the replicas.
  void average_buffers();

  // Bytes that are here now of weights (all versions), gradient sums and optimizer state. What
  // replicas share is divided among them.
  MemoryUse memory() const;
};

}  // namespace millrace
