// The data mode of the full-graph methods: it holds partitions of the graph, and evaluates all
// nodes at once.
#include <ATen/ops/empty.h>
#include <ATen/ops/tensor.h>
#include <fmt/format.h>

#include <algorithm>
#include <cstddef>
#include <numeric>
#include <set>
#include <utility>

#include "millrace/methods/gnn/graph_plan.h"
#include "millrace/methods/gnn/torch/runtime/graph_mode.h"
#include "millrace/methods/gnn/torch/runtime/halo_exchange.h"
#include "millrace/methods/gnn/torch/runtime/partition_feed.h"
#include "millrace/planning/schedule/lower.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/session/evaluator.h"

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

class FullGraphMode final : public GraphMode {
 public:
  FullGraphMode(LocalRanks& ranks, Evaluator& evaluator, const DataSplits& data,
                const gnn::Graph& graph, std::shared_ptr<const gnn::Division> division);

  DataModeTraits traits() const override;
  void set_up(StageSetup& stage) const override;
  std::unique_ptr<BatchSource> source(const Dataset& /*train*/) const override {
    return std::make_unique<PartitionSource>(
        partitions_, graph_plan_of(ranks_.plan()).shuffle_chunks, ranks_.setup().train.seed);
  }
  std::vector<LossSums> evaluate_nodes(
      const std::vector<std::span<const gnn::Node>>& splits) override;
  at::Tensor predict_nodes(const at::Tensor& nodes) override;

 private:
  std::shared_ptr<const LocalPartitions> local_partitions(const gnn::Division& division) const;
  using TakeOutputs =
      std::function<void(std::size_t partition, const gnn::Block& block, const Tensors& outputs)>;
  void forward_graph(const TakeOutputs& take);

  LocalRanks& ranks_;
  Evaluator& evaluator_;
  const gnn::Graph* graph_;
  std::shared_ptr<const gnn::Division> division_;
  std::shared_ptr<const LocalPartitions> partitions_;
  std::shared_ptr<const LocalPartitions> whole_partitions_;  // of one chunk each, once evaluated
};

FullGraphMode::FullGraphMode(LocalRanks& ranks, Evaluator& evaluator, const DataSplits& data,
                             const gnn::Graph& graph, std::shared_ptr<const gnn::Division> division)
    : GraphMode(data),
      ranks_(ranks),
      evaluator_(evaluator),
      graph_(&graph),
      division_(std::move(division)) {
  const Plan& plan = ranks_.plan();
  if (division_ == nullptr) {
    division_ = std::make_shared<const gnn::Division>(gnn::divide(
        graph_->neighbours, plan.max_replicas(), plan.microbatches, ranks_.setup().train.seed));
  }
  check_same_partitions(ranks_.world(), division_->part);
  partitions_ = local_partitions(*division_);
  if (partitions_->num_chunks() == 1) {  // else forward_graph() builds whole partitions from them
    graph_ = nullptr;
    division_.reset();
  }
}

std::shared_ptr<const LocalPartitions> FullGraphMode::local_partitions(
    const gnn::Division& division) const {
  std::set<int> partitions;
  std::set<int> with_features;
  for (int partition = 0; partition < division.num_partitions; ++partition) {
    for (int stage = 0; stage < ranks_.plan().num_stages(); ++stage) {
      if (ranks_.is_here(ranks_.rank_of(stage, partition))) {
        partitions.insert(partition);
      }
    }
    if (ranks_.is_here(ranks_.rank_of(0, partition))) {
      with_features.insert(partition);
    }
  }
  return std::make_shared<const LocalPartitions>(*graph_, division, ranks_.model(), partitions,
                                                 with_features);
}

DataModeTraits FullGraphMode::traits() const {
  const Plan& plan = ranks_.plan();
  DataModeTraits result = GraphMode::traits();
  if (graph_plan_of(plan).is_halo_stage(plan.num_stages() - 1) &&
      (plan.microbatches > 1 || (graph_plan_of(plan).delays_halo() && plan.max_replicas() > 1))) {
    result.stale_halos = StaleHalos{
        .layout = fmt::format(
            "{} with smoothing {}, {} chunks, division {}", to_string(graph_plan_of(plan).method),
            to_string(graph_plan_of(plan).smoothing), plan.microbatches, partitions_->digest()),
        .note_if_lost =
            "the checkpoint has no embedding stores of this graph method and layout: stale "
            "embeddings and gradients start from zero"};
  }
  return result;
}

void FullGraphMode::set_up(StageSetup& stage) const {
  if (!graph_plan_of(ranks_.plan()).is_halo_stage(stage.stage)) {
    return;
  }
  const auto index = static_cast<std::size_t>(stage.stage);
  const int replica = stage.replica;
  stage.make_halo = [this, index, replica](const Stage& layers, Communicator& communicator) {
    const Plan& plan = ranks_.plan();
    return std::make_unique<HaloExchange>(layers, partitions_->partition(replica),
                                          graph_plan_of(plan), plan.stages[index].ranks,
                                          communicator);
  };
}

// Calls `take` for each partition whose last stage is in this process, on that rank's thread.
void FullGraphMode::forward_graph(const TakeOutputs& take) {
  if (whole_partitions_ == nullptr) {
    whole_partitions_ =
        partitions_->num_chunks() == 1 ? partitions_ : local_partitions(without_chunks(*division_));
  }
  ranks_.average_buffers();
  const int num_partitions = whole_partitions_->num_partitions();
  const PartitionFeed feed(*whole_partitions_, {}, /*targets=*/false);
  const LoweredSchedule lowered = lower_evaluation(ranks_.plan(), num_partitions, ranks_.links());
  std::vector<Tensors> outputs(static_cast<std::size_t>(num_partitions));
  ranks_.run([&](int rank) {
    ranks_.worker(rank).evaluate(lowered, feed, ranks_.model(), &outputs);
    for (int partition = 0; partition < num_partitions; ++partition) {
      if (ranks_.rank_of(ranks_.plan().num_stages() - 1, partition) == rank) {
        const auto index = static_cast<std::size_t>(partition);
        take(index, *feed.chunk(partition).block, outputs[index]);
      }
    }
  });
}

std::vector<LossSums> FullGraphMode::evaluate_nodes(
    const std::vector<std::span<const gnn::Node>>& splits) {
  const auto num_partitions = static_cast<std::size_t>(ranks_.plan().max_replicas());
  std::vector<std::vector<LossSums>> sums(splits.size(), std::vector<LossSums>(num_partitions));
  forward_graph([&](std::size_t partition, const gnn::Block& /*block*/, const Tensors& outputs) {
    for (std::size_t s = 0; s < splits.size(); ++s) {
      const at::Tensor labels = whole_partitions_->labels(static_cast<int>(partition), splits[s]);
      sums[s][partition] = ranks_.model().loss->evaluate_all(outputs, labels, nullptr);
    }
  });
  std::vector<LossSums> totals;
  for (const std::vector<LossSums>& of_split : sums) {
    LossSums own;
    for (const LossSums& of_partition : of_split) {
      own += of_partition;
    }
    totals.push_back(evaluator_.sum_over_processes(own));
  }
  return totals;
}

at::Tensor FullGraphMode::predict_nodes(const at::Tensor& nodes) {
  // By partition: places in `nodes`, and the outputs for them.
  std::vector<std::pair<at::Tensor, at::Tensor>> found(
      static_cast<std::size_t>(ranks_.plan().max_replicas()));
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
  const std::vector<NamedTensor> all = all_gather(ranks_.world(), own);
  const at::Tensor& first = all.at(1).tensor;
  at::Tensor result = at::empty({nodes.numel(), first.size(1)}, first.scalar_type());
  for (std::size_t i = 0; i < all.size(); i += 2) {
    result.index_copy_(0, all[i].tensor, all[i + 1].tensor);
  }
  return result;
}

}  // namespace

DataModeFactory full_graph_mode(const DataSplits& data, const gnn::Graph& graph,
                                const std::shared_ptr<const gnn::Division>& division) {
  return [&data, &graph, division](LocalRanks& ranks, Evaluator& evaluator) {
    return std::make_unique<FullGraphMode>(ranks, evaluator, data, graph, division);
  };
}

}  // namespace millrace
