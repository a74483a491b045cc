// What a session does differently under a full-graph method: it holds partitions of the graph, and
// evaluates all nodes at once.
#include <ATen/ops/empty.h>
#include <ATen/ops/tensor.h>
#include <fmt/format.h>

#include <algorithm>
#include <cstddef>
#include <map>
#include <numeric>
#include <set>
#include <utility>

#include "millrace/methods/gnn/torch/runtime/partition_feed.h"
#include "millrace/methods/gnn/torch/runtime/sampled_feed.h"
#include "millrace/schedule/lower.h"
#include "millrace/train/between_processes.h"
#include "millrace/train/session.h"

namespace millrace {
namespace {

gnn::Division without_chunks(const gnn::Division& division) {
  gnn::Division whole{.num_partitions = division.num_partitions, .part = division.part};
  for (int32_t& part : whole.part) {
    part /= division.num_chunks;
  }
  return whole;
}

// Of those of `nodes` that are targets of the block: their places in `nodes`, and their rows.
std::pair<at::Tensor, at::Tensor> find_targets(const gnn::Block& block, const at::Tensor& nodes) {
  const auto node_of = [&block](int64_t row) -> int64_t {
    return block.sources[static_cast<std::size_t>(row)];
  };
  std::vector<int64_t> by_node(static_cast<std::size_t>(block.num_targets()));
  std::iota(by_node.begin(), by_node.end(), 0);
  std::ranges::sort(by_node, {}, node_of);
  const auto* node = nodes.const_data_ptr<int64_t>();
  std::vector<int64_t> places;
  std::vector<int64_t> rows;
  for (int64_t place = 0; place < nodes.numel(); ++place) {
    const auto found = std::ranges::lower_bound(by_node, node[place], {}, node_of);
    if (found != by_node.end() && node_of(*found) == node[place]) {
      places.push_back(place);
      rows.push_back(*found);
    }
  }
  return {at::tensor(places, at::kLong), at::tensor(rows, at::kLong)};
}

}  // namespace

void Session::load_partitions() {
  const Plan& plan = setup_.plan;
  MILLRACE_CHECK(setup_.graph != nullptr, "a full-graph plan needs the graph");
  if (setup_.division == nullptr) {
    setup_.division = std::make_shared<const gnn::Division>(gnn::divide(
        setup_.graph->neighbours, plan.max_replicas(), plan.microbatches, setup_.train.seed));
  }
  check_same_partitions(setup_.division->part);
  partitions_ = local_partitions(*setup_.division);
  if (partitions_->num_chunks() == 1) {  // else forward_graph() builds whole partitions from them
    setup_.graph = nullptr;
    setup_.division.reset();
  }
}

void Session::check_same_partitions(const std::vector<int32_t>& parts) {
  const std::string digest = division_digest(parts);
  for (const std::string& other : world_->exchange(digest, kPatienceS)) {
    if (other != digest) {
      throw Error(ErrorCode::kInvalidArgument,
                  "the processes partitioned the graph differently; use the same versions of "
                  "Millrace and METIS on all hosts");
    }
  }
}

std::shared_ptr<const LocalPartitions> Session::local_partitions(
    const gnn::Division& division) const {
  std::set<int> partitions;
  std::set<int> with_features;
  for (int partition = 0; partition < division.num_partitions; ++partition) {
    for (int stage = 0; stage < setup_.plan.num_stages(); ++stage) {
      if (is_here(rank_of(stage, partition))) {
        partitions.insert(partition);
      }
    }
    if (is_here(rank_of(0, partition))) {
      with_features.insert(partition);
    }
  }
  return std::make_shared<const LocalPartitions>(*setup_.graph, division, *setup_.model, partitions,
                                                 with_features);
}

std::unique_ptr<BatchSource> Session::source(const Dataset& train) const {
  const TrainConfig& config = setup_.train;
  if (partitions_ != nullptr) {
    return std::make_unique<PartitionSource>(partitions_, setup_.plan.graph.shuffle_chunks,
                                             config.seed);
  }
  if (subgraph_loaders_ != nullptr) {
    return std::make_unique<SampledSource>(subgraph_loaders_, *setup_.model);
  }
  return std::make_unique<DatasetSource>(
      train, SampleOrder(train.size(), config.batch, config.seed, config.drop_last), config.batch,
      config.seed, *setup_.model, setup_.balances_samples);
}

bool Session::keeps_stale_rows() const {
  const Plan& plan = setup_.plan;
  return plan.graph.is_halo_stage(plan.num_stages() - 1) &&
         (plan.microbatches > 1 || (plan.graph.delays_halo() && plan.max_replicas() > 1));
}

std::string Session::store_layout() const {
  const Plan& plan = setup_.plan;
  return fmt::format("{} with smoothing {}, {} chunks, division {}", to_string(plan.graph.method),
                     to_string(plan.graph.smoothing), plan.microbatches, partitions_->digest());
}

// Calls `take` for each partition whose last stage is in this process, on that rank's thread.
void Session::forward_graph(const TakeOutputs& take) {
  MILLRACE_CHECK(partitions_ != nullptr, "the plan has no full-graph method");
  if (whole_partitions_ == nullptr) {
    whole_partitions_ = partitions_->num_chunks() == 1
                            ? partitions_
                            : local_partitions(without_chunks(*setup_.division));
  }
  average_buffers();
  const int num_partitions = whole_partitions_->num_partitions();
  const PartitionFeed feed(*whole_partitions_, {}, /*targets=*/false);
  const LoweredSchedule lowered = lower_evaluation(setup_.plan, num_partitions, links_);
  std::vector<Tensors> outputs(static_cast<std::size_t>(num_partitions));
  run([&](int rank) {
    workers_[static_cast<std::size_t>(rank)]->evaluate(lowered, feed, *setup_.model, &outputs);
    for (int partition = 0; partition < num_partitions; ++partition) {
      if (rank_of(setup_.plan.num_stages() - 1, partition) == rank) {
        const auto index = static_cast<std::size_t>(partition);
        take(index, *feed.chunk(partition)->block, outputs[index]);
      }
    }
  });
}

std::vector<LossSums> Session::evaluate_nodes(
    const std::vector<std::span<const gnn::Node>>& splits) {
  std::vector<LossSums> totals;
  if (subgraph_loaders_ != nullptr) {
    for (const std::span<const gnn::Node> nodes : splits) {
      totals.push_back(sum_over_processes(forward_neighbourhoods(nodes, nullptr)));
    }
    return totals;
  }
  const auto num_partitions = static_cast<std::size_t>(setup_.plan.max_replicas());
  std::vector<std::vector<LossSums>> sums(splits.size(), std::vector<LossSums>(num_partitions));
  forward_graph([&](std::size_t partition, const gnn::Block& /*block*/, const Tensors& outputs) {
    for (std::size_t s = 0; s < splits.size(); ++s) {
      const at::Tensor labels = whole_partitions_->labels(static_cast<int>(partition), splits[s]);
      sums[s][partition] = setup_.model->loss->evaluate_all(outputs, labels, nullptr);
    }
  });
  for (const std::vector<LossSums>& of_split : sums) {
    LossSums own;
    for (const LossSums& of_partition : of_split) {
      own += of_partition;
    }
    totals.push_back(sum_over_processes(own));
  }
  return totals;
}

at::Tensor Session::predict_nodes(const at::Tensor& nodes) {
  if (subgraph_loaders_ != nullptr) {
    return predict_neighbourhoods(nodes);
  }
  // By partition: places in `nodes`, and the outputs for them.
  std::vector<std::pair<at::Tensor, at::Tensor>> found(
      static_cast<std::size_t>(setup_.plan.max_replicas()));
  forward_graph([&](std::size_t partition, const gnn::Block& block, const Tensors& outputs) {
    const auto [places, rows] = find_targets(block, nodes);
    found[partition] = {places, outputs.front().index_select(0, rows)};
  });
  std::vector<NamedTensor> own;
  for (const auto& [places, values] : found) {
    if (places.defined() && places.numel() > 0) {
      own.push_back({std::to_string(own.size()), "", places});
      own.push_back({std::to_string(own.size()), "", values});
    }
  }
  const std::vector<NamedTensor> all = all_gather(*world_, own);
  const at::Tensor& first = all.at(1).tensor;
  at::Tensor result = at::empty({nodes.numel(), first.size(1)}, first.scalar_type());
  for (std::size_t i = 0; i < all.size(); i += 2) {
    result.index_copy_(0, all[i].tensor, all[i + 1].tensor);
  }
  return result;
}

}  // namespace millrace
