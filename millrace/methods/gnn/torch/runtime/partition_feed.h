// The batches of the full-graph methods. Every step is one pass over all nodes, and its
// microbatches are the chunks of the partitions; see GraphPlan for their numbers.
//
// Const methods are thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <set>
#include <span>
#include <string>
#include <vector>

#include "millrace/methods/gnn/graph_plan.h"
#include "millrace/methods/gnn/layout.h"
#include "millrace/runtime/worker/feed/batch_source.h"

namespace millrace {

// Equal for equal divisions, in every process and in a resumed run.
std::string division_digest(const std::vector<int32_t>& parts);

// The partitions that the ranks of one process work on, each with its halo. A block's targets need
// not ascend.
class LocalPartitions {
 public:
  // Reads the features of the partitions `with_features`: those whose first stage is in this
  // process. Keeps no reference to its arguments.
  LocalPartitions(const gnn::Graph& graph, const gnn::Division& division, const Model& model,
                  const std::set<int>& partitions, const std::set<int>& with_features);

  int num_partitions() const { return num_partitions_; }
  int num_chunks() const { return num_chunks_; }
  int64_t num_training_nodes() const { return num_training_nodes_; }  // of the whole graph
  const std::string& digest() const { return digest_; }               // of the division
  const gnn::Partition& partition(int index) const { return local_.at(index).partition; }
  // Its tensors are shared by all steps, and nobody may write to them.
  const Batch& batch(int partition, int chunk) const;
  // Of the partition's own nodes; gnn::kUnlabelled for those outside `split`, which ascends.
  at::Tensor labels(int partition, std::span<const gnn::Node> split) const;

 private:
  struct Local {
    gnn::Partition partition;
    std::vector<Batch> batches;   // by chunk
    std::vector<int32_t> labels;  // of the own nodes, in every split
  };

  int num_partitions_;
  int num_chunks_;
  int64_t num_training_nodes_;
  std::string digest_;
  std::map<int, Local> local_;
};

// A step's samples are the training nodes, and a part's samples are all nodes of its chunk. It
// answers only for the parts of local partitions.
class PartitionFeed final : public Feed {
 public:
  // The arguments of gnn::chunk_order().
  struct ChunkOrder {
    bool shuffles = false;
    uint64_t seed = 0;
    int64_t first_step = 0;  // the run's number of the feed's step 0
  };

  // `partitions` outlive the feed. Without `targets`, the batches have none.
  PartitionFeed(const LocalPartitions& partitions, ChunkOrder order, bool targets);

  int64_t step_samples(int64_t /*step*/) const override { return partitions_.num_training_nodes(); }
  Batch part(int64_t microbatch) const override;
  bool is_prefetched() const override { return true; }
  int64_t part_samples(int64_t microbatch) const override {
    return chunk(microbatch).block->num_targets();
  }
  int64_t first_place(int64_t /*microbatch*/) const override { return 0; }
  void extend_context(int64_t microbatch, LayerContext& context) const override {
    context.method_data = gnn::Blocks{chunk(microbatch).block};
  }
  const gnn::Chunk& chunk(int64_t microbatch) const;

 private:
  int partition_index(int64_t microbatch) const;
  int chunk_index(int64_t microbatch) const;

  const LocalPartitions& partitions_;
  ChunkOrder order_;
  bool targets_;
};

class PartitionSource final : public BatchSource {
 public:
  PartitionSource(std::shared_ptr<const LocalPartitions> partitions, bool shuffles_chunks,
                  uint64_t seed);

  int64_t steps_per_epoch() const override { return 1; }
  int64_t samples_before(int64_t step) const override {
    return step * partitions_->num_training_nodes();
  }
  int64_t max_steps(int64_t first_step) const override;
  std::shared_ptr<const Feed> feed(int64_t first_step, int64_t parts) const override;

 private:
  std::shared_ptr<const LocalPartitions> partitions_;
  bool shuffles_chunks_;
  uint64_t seed_;
};

}  // namespace millrace
