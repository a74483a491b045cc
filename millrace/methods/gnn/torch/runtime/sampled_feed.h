// The batches of graph = "bgl": nodes with their neighbourhoods, one block per hop.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <span>
#include <vector>

#include "millrace/methods/gnn/sampling/subgraph_loader.h"
#include "millrace/runtime/worker/feed/batch_source.h"

namespace millrace {

// The loaders of one process's replicas. They keep their caches and load ahead between segments.
class ReplicaLoaders {
 public:
  // See Sampling for the graph and its store. `threads` is per replica, as SubgraphLoader takes it.
  ReplicaLoaders(const gnn::Graph& graph, const gnn::SamplingSetup& setup,
                 const std::vector<int>& replicas, int threads,
                 const gnn::OpenGraphStore& open_store);
  ReplicaLoaders(const ReplicaLoaders&) = delete;
  ReplicaLoaders& operator=(const ReplicaLoaders&) = delete;

  const gnn::Sampling& sampling() const { return sampling_; }
  // Different replicas' loaders may be used at the same time.
  gnn::SubgraphLoader& of(int replica) { return loaders_.at(replica); }
  const std::map<int, gnn::SubgraphLoader>& all() const { return loaders_; }

 private:
  gnn::Sampling sampling_;
  std::map<int, gnn::SubgraphLoader> loaders_;
};

// Part j of a step belongs to replica j % replicas, as under schedule 1f1b. Its feeds answer only
// for the replicas of `loaders`, and for each from one thread at a time.
class SampledSource final : public BatchSource {
 public:
  // The model outlives the source.
  SampledSource(std::shared_ptr<ReplicaLoaders> loaders, const Model& model);

  int64_t steps_per_epoch() const override { return loaders_->sampling().order.steps_per_epoch(); }
  int64_t samples_before(int64_t step) const override {
    return loaders_->sampling().order.nodes_before(step);
  }
  std::shared_ptr<const Feed> feed(int64_t first_step, int64_t parts) const override;

 private:
  std::shared_ptr<ReplicaLoaders> loaders_;
  const Model& model_;
};

// For exact evaluation: steps of one part, each with `size` of the nodes and all their neighbours.
class NeighbourhoodFeed final : public Feed {
 public:
  // `nodes` ascend. The first three arguments outlive the feed. Without `targets`, the batches have
  // none.
  NeighbourhoodFeed(const gnn::Sampling& sampling, const Model& model,
                    std::span<const gnn::Node> nodes, int64_t size, bool targets);

  int64_t step_samples(int64_t step) const override;
  Batch part(int64_t microbatch) const override;

 private:
  const gnn::Sampling& sampling_;
  const Model& model_;
  std::span<const gnn::Node> nodes_;
  int64_t size_;
  bool targets_;
};

}  // namespace millrace
