// What a session does differently under graph = "bgl": its replicas load sampled subgraphs, and it
// evaluates nodes with all their neighbours.
#include <ATen/ops/cat.h>
#include <ATen/ops/tensor.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cstddef>
#include <optional>
#include <utility>

#include "millrace/base/cores.h"
#include "millrace/base/text.h"
#include "millrace/methods/gnn/torch/runtime/sampled_feed.h"
#include "millrace/train/session.h"

namespace millrace {
namespace {

// Per microbatch. Microbatches recompute the neighbours that they share, so they should be large.
constexpr int64_t kMostEvaluatedNodes = 8192;

// Per replica. By default its share of the host's cores, less the one that trains.
int num_loader_threads(const SessionSetup& setup, const World& world) {
  if (setup.train.loading != "parallel") {
    return 0;
  }
  if (setup.graph_options.loader_threads > 0) {
    return setup.graph_options.loader_threads;
  }
  int ranks_per_host = 1;
  for (const int rank : setup.plan.stages.front().ranks) {
    ranks_per_host = std::max(ranks_per_host, world.place_on_host(rank) + 1);
  }
  constexpr int kMostByDefault = 16;  // each may hold a microbatch
  return std::clamp(num_usable_cores() / ranks_per_host - 1, gnn::SubgraphLoader::kNumStages,
                    kMostByDefault);
}

gnn::SamplingCounts counts_of_all_processes(const ReplicaLoaders& loaders, World& world) {
  gnn::SamplingCounts own;
  for (const auto& entry : loaders.all()) {
    own += entry.second.counts();
  }
  gnn::SamplingCounts all;
  for (const std::string& text : world.exchange(
           fmt::format("{} {} {} {}", own.rows, own.hits, own.requests, own.cross_partition),
           kPatienceS)) {
    const std::vector<std::string> numbers = split(text, ' ');
    all += gnn::SamplingCounts{std::stoll(numbers.at(0)), std::stoll(numbers.at(1)),
                               std::stoll(numbers.at(2)), std::stoll(numbers.at(3))};
  }
  return all;
}

}  // namespace

void Session::make_loaders() {
  MILLRACE_CHECK(setup_.graph != nullptr && setup_.plan.num_stages() == 1,
                 "neighbour sampling needs the graph, and runs on one stage");
  const gnn::SamplingSetup sampling{.config = setup_.graph_options,
                                    .hops = setup_.model->num_hops(),
                                    .batch = setup_.train.batch,
                                    .drop_last = setup_.train.drop_last,
                                    .seed = setup_.train.seed,
                                    .replicas = num_replicas(0),
                                    .microbatches = setup_.plan.microbatches};
  std::vector<int> replicas;
  for (int replica = 0; replica < sampling.replicas; ++replica) {
    if (is_here(rank_of(0, replica))) {
      replicas.push_back(replica);
    }
  }
  subgraph_loaders_ = std::make_shared<ReplicaLoaders>(*setup_.graph, sampling, replicas,
                                                       num_loader_threads(setup_, *world_));
  check_same_partitions(subgraph_loaders_->sampling().owners);
}

std::vector<std::string> Session::sampling_notes() {
  if (subgraph_loaders_ == nullptr) {
    return {};
  }
  const gnn::SamplingCounts counts = counts_of_all_processes(*subgraph_loaders_, *world_);
  if (counts.rows == 0) {
    return {};
  }
  const GraphConfig& options = setup_.graph_options;
  std::vector<std::string> notes = {fmt::format(
      "feature cache: {:.1f}% of {} rows were hits (policy {}, ordering {})",
      100 * counts.hit_ratio(), format_count(counts.rows), options.cache_policy, options.ordering)};
  if (num_replicas(0) > 1) {
    notes.push_back(fmt::format(
        "cross-partition requests: {:.1f}% of {} (partitioner {}; counted, but served locally)",
        100 * counts.cross_partition_ratio(), format_count(counts.requests), options.partitioner));
  }
  const auto& loaders = subgraph_loaders_->all();
  if (!loaders.empty() && !loaders.begin()->second.allocation().empty()) {
    notes.push_back(fmt::format("loader threads for sampling, building and features: {}",
                                fmt::join(loaders.begin()->second.allocation(), ", ")));
  }
  return notes;
}

// As run_forward(), on ascending nodes. Computes either the loss or the outputs.
LossSums Session::forward_neighbourhoods(std::span<const gnn::Node> nodes,
                                         std::vector<Tensors>* outputs) {
  const int64_t size =
      std::min(std::ssize(nodes) / num_replicas(0) + int64_t{1}, kMostEvaluatedNodes);
  std::optional<NeighbourhoodFeed> feed;
  const auto next_window = [&](int64_t max_batches) {
    const int64_t count = std::min<int64_t>(max_batches * size, std::ssize(nodes));
    const Feed* window = &feed.emplace(*setup_.graph, *setup_.model,
                                       nodes.first(static_cast<std::size_t>(count)), size,
                                       /*targets=*/outputs == nullptr);
    nodes = nodes.subspan(static_cast<std::size_t>(count));
    return std::pair(window, (count + size - 1) / size);
  };
  return run_forward(*setup_.model, next_window, {}, outputs);
}

at::Tensor Session::predict_neighbourhoods(const at::Tensor& nodes) {
  const std::span asked(nodes.const_data_ptr<int64_t>(), static_cast<std::size_t>(nodes.numel()));
  std::vector<gnn::Node> distinct(asked.begin(), asked.end());
  std::ranges::sort(distinct);
  distinct.erase(std::unique(distinct.begin(), distinct.end()), distinct.end());
  std::vector<Tensors> outputs;
  forward_neighbourhoods(distinct, &outputs);
  Tensors parts;
  for (const Tensors& of_microbatch : gather_outputs(std::move(outputs))) {
    parts.push_back(of_microbatch.at(0));
  }
  std::vector<int64_t> rows;
  for (const int64_t node : asked) {
    rows.push_back(std::lower_bound(distinct.begin(), distinct.end(), node) - distinct.begin());
  }
  return at::cat(parts).index_select(0, at::tensor(rows, at::kLong));
}

}  // namespace millrace
