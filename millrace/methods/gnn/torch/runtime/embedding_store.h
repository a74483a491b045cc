// EmbeddingStore: the input rows of one aggregating layer for a partition and its halo, and their
// gradients. A row is whatever was written last, so the order of the calls decides whether it is
// fresh or historical. All rows are zero at first.
//
// PipeGCN: Wan et al., "PipeGCN: Efficient Full-Graph Training of Graph Convolutional Networks with
// Pipelined Feature Communication", ICLR 2022. GNNPipe: Chen et al., "GNNPipe: Scaling Deep GNN
// Training with Pipelined Model Parallelism", arXiv 2308.10087.
//
// Used from its rank's thread only.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "millrace/methods/gnn/graph_plan.h"
#include "millrace/methods/gnn/layout.h"

namespace millrace {

// A `chunk` is one of the partition's, and a `link` one of that chunk's HaloRows. No tensor that
// was returned is written to afterwards.
class EmbeddingStore {
 public:
  virtual ~EmbeddingStore() = default;

  // Stores the rows of link.received.
  virtual void put_halo_rows(const gnn::HaloRows& link, const at::Tensor& rows) = 0;
  // Stores the chunk's own rows, and returns those of its block's sources.
  virtual at::Tensor sources(const gnn::Chunk& chunk, const at::Tensor& rows) = 0;

  // Adds the gradients of the block's sources to the sums. The store may write to the tensor.
  virtual void add_gradients(const gnn::Chunk& chunk, at::Tensor gradients) = 0;
  // Takes out the sums of link.received.
  virtual at::Tensor take_halo_gradients(const gnn::HaloRows& link) = 0;
  // Adds a peer's gradients of link.sent to the sums.
  virtual void add_boundary_gradients(const gnn::HaloRows& link, const at::Tensor& gradients) = 0;
  // Takes out the sums of the chunk's own rows.
  virtual at::Tensor take_gradients(const gnn::Chunk& chunk) = 0;

  // By name, the memory that can pass from one step to the next. No tensor is empty.
  virtual std::vector<std::pair<std::string, at::Tensor>> state() const = 0;
};

struct StoreFormat {
  int64_t width = 0;
  at::ScalarType dtype = at::kFloat;
  at::Device device = at::kCPU;
};

// For a partition that is this one chunk. It keeps only what peers have sent, which `plan` may
// smooth, and copies nothing if there is no halo.
std::unique_ptr<EmbeddingStore> make_embedding_store(const gnn::Chunk& chunk,
                                                     const StoreFormat& format,
                                                     const GraphPlan& plan);
// For any partition.
std::unique_ptr<EmbeddingStore> make_embedding_store(const gnn::Partition& partition,
                                                     const StoreFormat& format,
                                                     const GraphPlan& plan);

// Of the chunk's own rows, those of link.sent.
at::Tensor boundary_rows(const gnn::Chunk& chunk, const gnn::HaloRows& link,
                         const at::Tensor& rows);

}  // namespace millrace
