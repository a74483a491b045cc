#include "millrace/methods/gnn/torch/runtime/partition_feed.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <algorithm>
#include <cstddef>
#include <limits>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/methods/gnn/locality.h"
#include "millrace/methods/gnn/torch/data/graph_batch.h"

namespace millrace {
namespace {

// The rows of a small partition stay in the cache in any order. A new order changes the rounding of
// sums over nodes, so float64, which runs are compared in, keeps the order of the node numbers.
bool gains_from_reordering(const gnn::Partition& partition, const Model& model) {
  constexpr int64_t kLeastNodes = 16'384;
  return partition.chunks.size() == 1 && partition.num_own >= kLeastNodes &&
         model.dtype() == at::kFloat;
}

}  // namespace

std::string division_digest(const std::vector<int32_t>& parts) {
  return fmt::format("{:08x}", crc32_of(parts.data(), parts.size() * sizeof(int32_t)));
}

LocalPartitions::LocalPartitions(const gnn::Graph& graph, const gnn::Division& division,
                                 const Model& model, const std::set<int>& partitions,
                                 const std::set<int>& with_features)
    : num_partitions_(division.num_partitions),
      num_chunks_(division.num_chunks),
      num_training_nodes_(std::ssize(graph.train)),
      digest_(division_digest(division.part)) {
  for (const int index : partitions) {
    Local& local = local_[index];
    local.partition = gnn::partition_of(graph.neighbours, division, index);
    if (gains_from_reordering(local.partition, model)) {
      local.partition = gnn::reordered_for_locality(std::move(local.partition));
    }
    local.labels.resize(static_cast<std::size_t>(local.partition.num_own));
    for (std::size_t place = 0; place < local.labels.size(); ++place) {
      local.labels[place] = graph.labels[static_cast<std::size_t>(local.partition.nodes[place])];
    }
    for (const gnn::Chunk& chunk : local.partition.chunks) {
      Batch& batch = local.batches.emplace_back();
      if (with_features.contains(index)) {
        batch.input = block_features(graph, *chunk.block, model);
      }
      batch.target = block_labels(graph, *chunk.block, graph.train);
      batch.method_data = gnn::Blocks{chunk.block};
    }
  }
}

const Batch& LocalPartitions::batch(int partition, int chunk) const {
  return local_.at(partition).batches.at(static_cast<std::size_t>(chunk));
}

at::Tensor LocalPartitions::labels(int partition, std::span<const gnn::Node> split) const {
  const Local& local = local_.at(partition);
  at::Tensor result = at::empty({std::ssize(local.labels)}, at::kLong);
  auto* label = result.data_ptr<int64_t>();
  for (std::size_t place = 0; place < local.labels.size(); ++place) {
    const bool is_in_split = std::ranges::binary_search(split, local.partition.nodes[place]);
    label[place] = is_in_split ? local.labels[place] : gnn::kUnlabelled;
  }
  return result;
}

PartitionFeed::PartitionFeed(const LocalPartitions& partitions, ChunkOrder order, bool targets)
    : Feed(int64_t{partitions.num_partitions()} * partitions.num_chunks()),
      partitions_(partitions),
      order_(order),
      targets_(targets) {}

Batch PartitionFeed::part(int64_t microbatch) const {
  Batch batch = partitions_.batch(partition_index(microbatch), chunk_index(microbatch));
  if (!targets_) {
    batch.target.reset();
  }
  return batch;
}

const gnn::Chunk& PartitionFeed::chunk(int64_t microbatch) const {
  return partitions_.partition(partition_index(microbatch))
      .chunks.at(static_cast<std::size_t>(chunk_index(microbatch)));
}

int PartitionFeed::partition_index(int64_t microbatch) const {
  return static_cast<int>(microbatch / partitions_.num_chunks() % partitions_.num_partitions());
}

int PartitionFeed::chunk_index(int64_t microbatch) const {
  const int chunks = partitions_.num_chunks();
  if (chunks == 1) {
    return 0;
  }
  const int64_t step = order_.first_step + microbatch / chunks / partitions_.num_partitions();
  return gnn::chunk_order(chunks, order_.shuffles, order_.seed,
                          step)[static_cast<std::size_t>(microbatch % chunks)];
}

PartitionSource::PartitionSource(std::shared_ptr<const LocalPartitions> partitions,
                                 bool shuffles_chunks, uint64_t seed)
    : partitions_(std::move(partitions)), shuffles_chunks_(shuffles_chunks), seed_(seed) {}

// Far enough from the largest integer that no count of microbatches overflows.
int64_t PartitionSource::max_steps(int64_t /*first_step*/) const {
  return std::numeric_limits<int32_t>::max();
}

std::shared_ptr<const Feed> PartitionSource::feed(int64_t first_step, int64_t parts) const {
  MILLRACE_CHECK(parts == int64_t{partitions_->num_partitions()} * partitions_->num_chunks(),
                 "a step has one microbatch per chunk of each partition");
  return std::make_shared<PartitionFeed>(
      *partitions_, PartitionFeed::ChunkOrder{shuffles_chunks_, seed_, first_step},
      /*targets=*/true);
}

}  // namespace millrace
