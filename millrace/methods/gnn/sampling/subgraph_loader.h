// SubgraphLoader: samples one replica's microbatches and reads their features, ahead of training.
//
// Its stages are sampling, building the blocks, and reading features through the cache. It times
// them on the first microbatches of each epoch, and then divides its threads among them. Neither
// subgraphs nor counts depend on the threads.
#pragma once

#include <array>
#include <cstdint>
#include <functional>
#include <memory>
#include <vector>

#include "millrace/methods/gnn/graph_options.h"
#include "millrace/methods/gnn/sampling/feature_cache.h"
#include "millrace/methods/gnn/sampling/graph_store.h"
#include "millrace/methods/gnn/sampling/order.h"
#include "millrace/methods/gnn/sampling/sampler.h"
#include "millrace/methods/gnn/sampling/stage_pipeline.h"

namespace millrace::gnn {

struct SamplingSetup {
  GraphConfig config = {};
  int hops = 1;
  int64_t batch = 1;  // training nodes per step
  bool drop_last = false;
  uint64_t seed = 0;
  int replicas = 1;
  int microbatches = 1;  // per replica and step
};

// Given each node's replica. Null: this process keeps the whole graph.
using OpenGraphStore =
    std::function<std::unique_ptr<const GraphStore>(const std::vector<int32_t>& owners)>;

// What the loaders of all replicas share. Without a store, the graph outlives it.
struct Sampling {
  Sampling(const Graph& whole, const SamplingSetup& chosen, const OpenGraphStore& open_store = {});

  NeighbourSampler sampler_with(std::vector<int64_t> fanouts) const;

  const SamplingSetup setup;
  const TrainingOrder order;
  const std::vector<int32_t> owners;  // per node: a replica
  const std::unique_ptr<const GraphStore> store;
  const Graph& graph;  // the store's outline, if there is a store
  const NeighbourSampler sampler;
};

// A microbatch requests the neighbour list of each target of each block, and the features of each
// source of its first block.
struct SamplingCounts {
  int64_t rows = 0;  // of features
  int64_t hits = 0;  // rows that were in the cache
  int64_t requests = 0;
  int64_t cross_partition = 0;  // requests for nodes that another replica owns

  double hit_ratio() const;
  double cross_partition_ratio() const;
  SamplingCounts& operator+=(const SamplingCounts& other);
  bool operator==(const SamplingCounts&) const = default;
};

struct Subgraph {
  Blocks blocks;
  std::vector<float> features;  // of the first block's sources
  SamplingCounts counts;
};

// Used by one thread at a time.
class SubgraphLoader {
 public:
  static constexpr int kNumStages = 3;
  static constexpr int64_t kTimedMicrobatches = 4;

  // `sampling` outlives the loader. `threads` is at least kNumStages, or 0 to load only in take().
  SubgraphLoader(const Sampling& sampling, int replica, int threads);

  // The replica's microbatch step x SamplingSetup::microbatches + k. Any order works, but only
  // ascending numbers are loaded ahead. Asking for the last one again costs and counts nothing.
  std::shared_ptr<const Subgraph> take(int64_t index);

  // Of all that take() has returned.
  const SamplingCounts& counts() const { return counts_; }
  // By stage: the mean time per microbatch on one thread.
  std::array<double, kNumStages> work_s() const;
  // By stage; empty until threads are started.
  const std::vector<int>& allocation() const { return allocation_; }

 private:
  struct Item {
    int64_t index = 0;
    std::vector<Block> sampled = {};
    Subgraph subgraph = {};
  };

  int64_t microbatches_per_epoch() const;
  void sample(Item& item) const;
  void build(Item& item) const;
  void read_features(Item& item, int threads);
  Subgraph load_and_time(int64_t index);
  void start_pipeline(int64_t first);
  Subgraph take_from_pipeline(int64_t index);

  const Sampling& sampling_;
  const int replica_;
  const int threads_;
  FeatureCache cache_;
  int64_t epoch_ = -1;
  std::vector<Node> epoch_nodes_;
  int64_t last_index_ = -1;
  std::shared_ptr<const Subgraph> last_;
  SamplingCounts counts_;
  std::array<double, kNumStages> timed_s_ = {};
  int64_t num_timed_ = 0;
  int64_t num_timed_in_epoch_ = 0;
  std::vector<int> allocation_;
  std::vector<Item> items_;                  // the pipeline's window
  std::unique_ptr<StagePipeline> pipeline_;  // last, because its threads use the members above
};

}  // namespace millrace::gnn
