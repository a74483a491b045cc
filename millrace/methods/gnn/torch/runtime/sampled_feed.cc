#include "millrace/methods/gnn/torch/runtime/sampled_feed.h"

#include <ATen/ops/from_blob.h>

#include <algorithm>
#include <cstddef>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/methods/gnn/torch/data/graph_batch.h"

namespace millrace {
namespace {

// The steps from `first_step` to the end of its epoch.
class SampledFeed final : public Feed {
 public:
  SampledFeed(ReplicaLoaders& loaders, const Model& model, int64_t first_step, int64_t num_steps,
              int64_t parts)
      : Feed(parts),
        loaders_(loaders),
        model_(model),
        first_step_(first_step),
        num_steps_(num_steps) {}

  int64_t step_samples(int64_t step) const override {
    const gnn::TrainingOrder& order = loaders_.sampling().order;
    return step < num_steps_
               ? order.nodes_before(first_step_ + step + 1) - order.nodes_before(first_step_ + step)
               : 0;
  }

  Batch part(int64_t microbatch) const override {
    const gnn::Graph& graph = loaders_.sampling().graph;
    const gnn::SamplingSetup& setup = loaders_.sampling().setup;
    const std::shared_ptr<const gnn::Subgraph> subgraph =
        loaders_.of(static_cast<int>(microbatch % setup.replicas))
            .take(first_step_ * setup.microbatches + microbatch / setup.replicas);
    // The deleter keeps the rows alive. Layers do not write to their inputs.
    const at::Tensor features = at::from_blob(
        const_cast<float*>(subgraph->features.data()),
        {subgraph->blocks.front()->num_sources(), graph.features->width()},
        [subgraph](void* /*rows*/) {}, at::TensorOptions(at::kFloat));
    return {.input = features.to(model_.dtype()),
            .target = block_labels(graph, *subgraph->blocks.back(), graph.train),
            .method_data = subgraph->blocks};
  }

 private:
  ReplicaLoaders& loaders_;
  const Model& model_;
  int64_t first_step_;
  int64_t num_steps_;
};

}  // namespace

ReplicaLoaders::ReplicaLoaders(const gnn::Graph& graph, const gnn::SamplingSetup& setup,
                               const std::vector<int>& replicas, int threads,
                               const gnn::OpenGraphStore& open_store)
    : sampling_(graph, setup, open_store) {
  for (const int replica : replicas) {
    loaders_.try_emplace(replica, sampling_, replica, threads);
  }
}

SampledSource::SampledSource(std::shared_ptr<ReplicaLoaders> loaders, const Model& model)
    : loaders_(std::move(loaders)), model_(model) {}

std::shared_ptr<const Feed> SampledSource::feed(int64_t first_step, int64_t parts) const {
  const gnn::SamplingSetup& setup = loaders_->sampling().setup;
  MILLRACE_CHECK(parts == int64_t{setup.replicas} * setup.microbatches);
  return std::make_shared<SampledFeed>(*loaders_, model_, first_step, max_steps(first_step), parts);
}

NeighbourhoodFeed::NeighbourhoodFeed(const gnn::Sampling& sampling, const Model& model,
                                     std::span<const gnn::Node> nodes, int64_t size, bool targets)
    : Feed(1), sampling_(sampling), model_(model), nodes_(nodes), size_(size), targets_(targets) {}

int64_t NeighbourhoodFeed::step_samples(int64_t step) const {
  return std::clamp<int64_t>(std::ssize(nodes_) - step * size_, 0, size_);
}

Batch NeighbourhoodFeed::part(int64_t microbatch) const {
  const std::span<const gnn::Node> nodes =
      nodes_.subspan(static_cast<std::size_t>(microbatch * size_),
                     static_cast<std::size_t>(step_samples(microbatch)));
  const gnn::NeighbourSampler sampler = sampling_.sampler_with({gnn::kAllNeighbours});
  Batch batch = sampled_batch(sampling_.graph, model_, sampler.blocks(nodes, /*step=*/0), nodes);
  if (!targets_) {
    batch.target.reset();
  }
  return batch;
}

}  // namespace millrace
