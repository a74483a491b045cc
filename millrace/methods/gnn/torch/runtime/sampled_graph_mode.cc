// The data mode of graph = "bgl": its replicas load sampled subgraphs, and it evaluates nodes with
// all their neighbours.
#include <ATen/ops/cat.h>
#include <ATen/ops/tensor.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cstddef>
#include <functional>
#include <optional>
#include <utility>

#include "millrace/base/cores.h"
#include "millrace/base/text.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/methods/gnn/graph_options.h"
#include "millrace/methods/gnn/torch/runtime/graph_mode.h"
#include "millrace/methods/gnn/torch/runtime/sampled_feed.h"
#include "millrace/methods/gnn/torch/runtime/shard_service.h"
#include "millrace/runtime/train/session/evaluator.h"

namespace millrace {
namespace {

// Per microbatch. Microbatches recompute the neighbours that they share, so they should be large.
constexpr int64_t kMostEvaluatedNodes = 8192;

// Per replica. By default its share of the host's cores, less the one that trains.
int num_loader_threads(const SessionSetup& setup, const GraphConfig& options, const World& world) {
  if (setup.train.loading != "parallel") {
    return 0;
  }
  if (options.loader_threads > 0) {
    return options.loader_threads;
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
  for (const gnn::SamplingCounts& counts : all_gather(world, own, kPatienceS)) {
    all += counts;
  }
  return all;
}

// These counts include evaluation and prefetching. Collective.
void add_graph_store_notes(const gnn::GraphStore& store, const ShardService& service, World& world,
                           std::vector<std::string>& lines) {
  gnn::StoreCounts all;
  int64_t all_bytes = 0;
  for (const auto& [counts, bytes] :
       all_gather(world, std::pair(store.counts(), service.bytes_sent()), kPatienceS)) {
    all.remote_samples += counts.remote_samples;
    all.remote_rows += counts.remote_rows;
    all.cache_lookups += counts.cache_lookups;
    all.cache_hits += counts.cache_hits;
    all_bytes += bytes;
  }
  lines.push_back(fmt::format(
      "graph store: {} feature rows and {} neighbour lists came from other processes; {} sent",
      format_count(all.remote_rows), format_count(all.remote_samples),
      format_bytes(static_cast<double>(all_bytes))));
  if (all.cache_lookups > 0) {
    lines.push_back(fmt::format("host cache: {} of {} rows were hits", format_count(all.cache_hits),
                                format_count(all.cache_lookups)));
  }
}

class SampledGraphMode final : public GraphMode {
 public:
  SampledGraphMode(const LocalRanks& ranks, Evaluator& evaluator, const DataSplits& data,
                   const gnn::Graph& graph, GraphConfig options);
  // The loaders may be prefetching from a process that has stopped answering.
  ~SampledGraphMode() override {
    if (service_ != nullptr) {
      service_->stop();
    }
  }

  std::unique_ptr<BatchSource> source(const Dataset& /*train*/) const override {
    return std::make_unique<SampledSource>(loaders_, ranks_.model());
  }
  std::vector<std::string> notes() const override;
  std::vector<LossSums> evaluate_nodes(
      const std::vector<std::span<const gnn::Node>>& splits) override;
  at::Tensor predict_nodes(const at::Tensor& nodes) override;

 private:
  std::unique_ptr<const gnn::GraphStore> open_store(const gnn::Graph& graph,
                                                    const std::vector<int32_t>& replica_of_node);
  LossSums forward_neighbourhoods(std::span<const gnn::Node> nodes, std::vector<Tensors>* outputs);

  const LocalRanks& ranks_;
  Evaluator& evaluator_;
  GraphConfig options_;
  std::shared_ptr<ShardService> service_;    // shared with the store; null without one
  std::shared_ptr<ReplicaLoaders> loaders_;  // shared with the sources
};

SampledGraphMode::SampledGraphMode(const LocalRanks& ranks, Evaluator& evaluator,
                                   const DataSplits& data, const gnn::Graph& graph,
                                   GraphConfig options)
    : GraphMode(data), ranks_(ranks), evaluator_(evaluator), options_(std::move(options)) {
  MILLRACE_CHECK(ranks_.plan().num_stages() == 1, "neighbour sampling runs on one stage");
  const gnn::SamplingSetup sampling{.config = options_,
                                    .hops = ranks_.model().num_hops(),
                                    .batch = ranks_.setup().train.batch,
                                    .drop_last = ranks_.setup().train.drop_last,
                                    .seed = ranks_.setup().train.seed,
                                    .replicas = ranks_.num_replicas(0),
                                    .microbatches = ranks_.plan().microbatches};
  std::vector<int> replicas;
  for (int replica = 0; replica < sampling.replicas; ++replica) {
    if (ranks_.is_here(ranks_.rank_of(0, replica))) {
      replicas.push_back(replica);
    }
  }
  loaders_ = std::make_shared<ReplicaLoaders>(
      graph, sampling, replicas, num_loader_threads(ranks_.setup(), options_, ranks_.world()),
      [&](const std::vector<int32_t>& owners) {
        check_same_partitions(ranks_.world(), owners);
        return open_store(graph, owners);
      });
}

std::unique_ptr<const gnn::GraphStore> SampledGraphMode::open_store(
    const gnn::Graph& graph, const std::vector<int32_t>& replica_of_node) {
  World& world = ranks_.world();
  if (options_.store != "partitioned" || !world.spans_processes()) {
    return nullptr;
  }
  gnn::StorePlacement placement{.process = world.process(),
                                .owners = replica_of_node,
                                .host_processes = processes_of_own_host(world),
                                .host_cache_share = options_.host_cache_share};
  for (int32_t& owner : placement.owners) {
    owner = world.process_of(ranks_.rank_of(0, owner));
  }
  service_ = std::make_shared<ShardService>(world, gnn::make_graph_shard(graph, placement),
                                            ranks_.setup().timeout_s);
  return std::make_unique<gnn::GraphStore>(graph, std::move(placement),
                                           std::bind_front(&ShardService::ask, service_));
}

std::vector<std::string> SampledGraphMode::notes() const {
  const gnn::SamplingCounts counts = counts_of_all_processes(*loaders_, ranks_.world());
  if (counts.rows == 0) {
    return {};
  }
  std::vector<std::string> lines = {
      fmt::format("feature cache: {:.1f}% of {} rows were hits (policy {}, ordering {})",
                  100 * counts.hit_ratio(), format_count(counts.rows), options_.cache_policy,
                  options_.ordering)};
  if (ranks_.num_replicas(0) > 1) {
    lines.push_back(fmt::format("cross-partition requests: {:.1f}% of {} (partitioner {}{})",
                                100 * counts.cross_partition_ratio(), format_count(counts.requests),
                                options_.partitioner,
                                service_ == nullptr ? "; counted, but served locally" : ""));
  }
  if (service_ != nullptr) {
    add_graph_store_notes(*loaders_->sampling().store, *service_, ranks_.world(), lines);
  }
  const auto& loaders = loaders_->all();
  if (!loaders.empty() && !loaders.begin()->second.allocation().empty()) {
    lines.push_back(fmt::format("loader threads for sampling, building and features: {}",
                                fmt::join(loaders.begin()->second.allocation(), ", ")));
  }
  return lines;
}

// As Evaluator::run_forward(), on ascending nodes. Computes either the loss or the outputs.
LossSums SampledGraphMode::forward_neighbourhoods(std::span<const gnn::Node> nodes,
                                                  std::vector<Tensors>* outputs) {
  const int64_t size =
      std::min(std::ssize(nodes) / ranks_.num_replicas(0) + int64_t{1}, kMostEvaluatedNodes);
  std::optional<NeighbourhoodFeed> feed;
  const auto next_window = [&](int64_t max_batches) {
    const int64_t count = std::min<int64_t>(max_batches * size, std::ssize(nodes));
    const Feed* window = &feed.emplace(loaders_->sampling(), ranks_.model(),
                                       nodes.first(static_cast<std::size_t>(count)), size,
                                       /*targets=*/outputs == nullptr);
    nodes = nodes.subspan(static_cast<std::size_t>(count));
    return std::pair(window, (count + size - 1) / size);
  };
  return evaluator_.run_forward(ranks_.model(), next_window, {}, outputs);
}

std::vector<LossSums> SampledGraphMode::evaluate_nodes(
    const std::vector<std::span<const gnn::Node>>& splits) {
  std::vector<LossSums> totals;
  for (const std::span<const gnn::Node> nodes : splits) {
    totals.push_back(evaluator_.sum_over_processes(forward_neighbourhoods(nodes, nullptr)));
  }
  return totals;
}

at::Tensor SampledGraphMode::predict_nodes(const at::Tensor& nodes) {
  const std::span asked(nodes.const_data_ptr<int64_t>(), static_cast<std::size_t>(nodes.numel()));
  std::vector<gnn::Node> distinct(asked.begin(), asked.end());
  std::ranges::sort(distinct);
  distinct.erase(std::unique(distinct.begin(), distinct.end()), distinct.end());
  std::vector<Tensors> outputs;
  forward_neighbourhoods(distinct, &outputs);
  Tensors parts;
  for (const Tensors& of_microbatch : evaluator_.gather_outputs(std::move(outputs))) {
    parts.push_back(of_microbatch.at(0));
  }
  std::vector<int64_t> rows;
  for (const int64_t node : asked) {
    rows.push_back(std::lower_bound(distinct.begin(), distinct.end(), node) - distinct.begin());
  }
  return at::cat(parts).index_select(0, at::tensor(rows, at::kLong));
}

}  // namespace

DataModeFactory sampled_graph_mode(const DataSplits& data, const gnn::Graph& graph,
                                   const GraphConfig& options) {
  return [&data, &graph, options](LocalRanks& ranks, Evaluator& evaluator) {
    return std::make_unique<SampledGraphMode>(ranks, evaluator, data, graph, options);
  };
}

}  // namespace millrace
