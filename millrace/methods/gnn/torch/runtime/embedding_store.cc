#include "millrace/methods/gnn/torch/runtime/embedding_store.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/index_select.h>
#include <ATen/ops/zeros.h>
#include <fmt/format.h>

#include <map>
#include <optional>

#include "millrace/base/error.h"
#include "millrace/base/heap.h"
#include "millrace/methods/gnn/graph_plan.h"
#include "millrace/model/device.h"

namespace millrace {
namespace {

using StoreState = std::vector<std::pair<std::string, at::Tensor>>;

// On the host, a view of `places`.
at::Tensor place_indices(const std::vector<gnn::Node>& places, at::Device device) {
  return on_device(
      at::from_blob(const_cast<gnn::Node*>(places.data()), {std::ssize(places)}, at::kInt), device);
}

at::Tensor zero_rows(int64_t rows, const StoreFormat& format) {
  return at::zeros({rows, format.width}, at::TensorOptions(format.dtype).device(format.device));
}

// A large matrix is mapped anew in every step, and small pages would cost more than filling it.
at::Tensor uninitialized_rows(int64_t count, const at::Tensor& like) {
  at::Tensor rows = at::empty({count, like.size(1)}, like.options());
  if (rows.is_cpu()) {
    prefer_huge_pages(rows.data_ptr(), rows.nbytes());
  }
  return rows;
}

at::Tensor copied_rows(const at::Tensor& rows) {
  at::Tensor copy = uninitialized_rows(rows.size(0), rows);
  copy.copy_(rows);
  return copy;
}

at::Tensor gathered_rows(const at::Tensor& rows, const at::Tensor& places) {
  at::Tensor gathered = uninitialized_rows(places.numel(), rows);
  at::index_select_out(gathered, rows, 0, places);
  return gathered;
}

// A view of the rows of link.received. `rows` begins at place `first` of the partition.
at::Tensor received_rows(const at::Tensor& rows, const gnn::HaloRows& link, int64_t first = 0) {
  const int64_t count = std::ssize(link.received);
  MILLRACE_CHECK(count > 0 && link.received.back() - link.received.front() + 1 == count,
                 "the halo rows of a link are consecutive");
  return rows.narrow(0, link.received.front() - first, count);
}

at::Tensor take_and_zero(const at::Tensor& rows) {
  at::Tensor taken = copied_rows(rows);
  rows.zero_();
  return taken;
}

// The rows that one peer sends in every step: the latest ones, or their moving average.
class ReceivedRows {
 public:
  // `rows`: the memory for them. `gamma`: the old value's weight in the average.
  ReceivedRows(at::Tensor rows, std::optional<double> gamma)
      : rows_(std::move(rows)), gamma_(gamma) {}

  const at::Tensor& rows() const { return rows_; }

  void put(const at::Tensor& received) const {
    int64_t& receptions = *receptions_.data_ptr<int64_t>();
    if (gamma_ && receptions > 0) {
      rows_.mul_(*gamma_).add_(received, 1 - *gamma_);
    } else {
      rows_.copy_(received);
    }
    ++receptions;
  }

  void list(const std::string& name, StoreState& state) const {
    state.emplace_back(name, rows_);
    state.emplace_back(name + ".receptions", receptions_);
  }

 private:
  at::Tensor rows_;
  std::optional<double> gamma_;
  at::Tensor receptions_ = at::zeros({1}, at::kLong);  // a tensor, so that checkpoints can load it
};

// The own rows are always fresh and their gradients always taken, so neither is stored. A peer's
// gradients replace its previous ones, and are added when the own rows' are taken.
class OneChunkStore final : public EmbeddingStore {
 public:
  OneChunkStore(const gnn::Chunk& chunk, const StoreFormat& format, const GraphPlan& plan)
      : num_own_(chunk.block->num_targets()),
        halo_(zero_rows(chunk.block->num_sources() - num_own_, format)) {
    const auto gamma = [&plan](bool smooths) {
      return smooths ? std::optional(plan.gamma) : std::nullopt;
    };
    // Edges are undirected, so with one chunk every link has rows in both directions.
    for (const gnn::HaloRows& link : chunk.halo) {
      features_.try_emplace(link.peer, received_rows(halo_, link, num_own_),
                            gamma(plan.smooths_features()));
      peer_gradients_.try_emplace(link.peer, zero_rows(std::ssize(link.sent), format),
                                  gamma(plan.smooths_gradients()));
    }
  }

  void put_halo_rows(const gnn::HaloRows& link, const at::Tensor& rows) override {
    features_.at(link.peer).put(rows);
  }
  at::Tensor sources(const gnn::Chunk& /*chunk*/, const at::Tensor& rows) override {
    if (halo_.size(0) == 0) {
      return rows;
    }
    at::Tensor all = uninitialized_rows(rows.size(0) + halo_.size(0), rows);
    at::cat_out(all, {rows, halo_});
    return all;
  }

  void add_gradients(const gnn::Chunk& /*chunk*/, at::Tensor gradients) override {
    gradients_ = std::move(gradients);
  }
  at::Tensor take_halo_gradients(const gnn::HaloRows& link) override {
    return copied_rows(received_rows(gradients_, link));  // a view would keep all rows alive
  }
  void add_boundary_gradients(const gnn::HaloRows& link, const at::Tensor& gradients) override {
    peer_gradients_.at(link.peer).put(gradients);
  }
  at::Tensor take_gradients(const gnn::Chunk& chunk) override {
    at::Tensor own = std::exchange(gradients_, at::Tensor()).narrow(0, 0, num_own_);
    for (const gnn::HaloRows& link : chunk.halo) {
      own.index_add_(0, place_indices(link.sent, own.device()),
                     peer_gradients_.at(link.peer).rows());
    }
    return own;
  }

  StoreState state() const override {
    StoreState all;
    for (const auto& [peer, features] : features_) {
      features.list(fmt::format("peer{}.embeddings", peer), all);
      peer_gradients_.at(peer).list(fmt::format("peer{}.gradients", peer), all);
    }
    return all;
  }

 private:
  int64_t num_own_;
  at::Tensor halo_;
  std::map<int, ReceivedRows> features_;  // by peer; views of halo_
  std::map<int, ReceivedRows> peer_gradients_;
  at::Tensor gradients_;  // of all sources, from the backward pass until they are taken
};

// Gradients that are added to a chunk after it was taken stay for the next step.
class ChunkedStore final : public EmbeddingStore {
 public:
  ChunkedStore(const gnn::Partition& partition, const StoreFormat& format)
      : embeddings_(zero_rows(std::ssize(partition.nodes), format)),
        sums_(zero_rows(std::ssize(partition.nodes), format)) {}

  void put_halo_rows(const gnn::HaloRows& link, const at::Tensor& rows) override {
    received_rows(embeddings_, link).copy_(rows);
  }
  at::Tensor sources(const gnn::Chunk& chunk, const at::Tensor& rows) override {
    own_rows(embeddings_, chunk).copy_(rows);
    return gathered_rows(embeddings_, place_indices(chunk.source_places, embeddings_.device()));
  }

  void add_gradients(const gnn::Chunk& chunk, at::Tensor gradients) override {
    sums_.index_add_(0, place_indices(chunk.source_places, sums_.device()), gradients);
  }
  at::Tensor take_halo_gradients(const gnn::HaloRows& link) override {
    return take_and_zero(received_rows(sums_, link));
  }
  void add_boundary_gradients(const gnn::HaloRows& link, const at::Tensor& gradients) override {
    sums_.index_add_(0, place_indices(link.sent, sums_.device()), gradients);
  }
  at::Tensor take_gradients(const gnn::Chunk& chunk) override {
    return take_and_zero(own_rows(sums_, chunk));
  }

  StoreState state() const override {
    StoreState all;
    all.emplace_back("embeddings", embeddings_);
    all.emplace_back("gradients", sums_);
    return all;
  }

 private:
  static at::Tensor own_rows(const at::Tensor& rows, const gnn::Chunk& chunk) {
    return rows.narrow(0, chunk.first, chunk.block->num_targets());
  }

  at::Tensor embeddings_;  // by place in the partition
  at::Tensor sums_;
};

}  // namespace

std::unique_ptr<EmbeddingStore> make_embedding_store(const gnn::Chunk& chunk,
                                                     const StoreFormat& format,
                                                     const GraphPlan& plan) {
  return std::make_unique<OneChunkStore>(chunk, format, plan);
}

std::unique_ptr<EmbeddingStore> make_embedding_store(const gnn::Partition& partition,
                                                     const StoreFormat& format,
                                                     const GraphPlan& plan) {
  if (partition.chunks.size() == 1) {
    return make_embedding_store(partition.chunks.front(), format, plan);
  }
  MILLRACE_CHECK(plan.smoothing == HaloSmoothing::kNothing, "smoothing needs a single chunk");
  return std::make_unique<ChunkedStore>(partition, format);
}

at::Tensor boundary_rows(const gnn::Chunk& chunk, const gnn::HaloRows& link,
                         const at::Tensor& rows) {
  const at::Tensor places = place_indices(link.sent, rows.device());
  return gathered_rows(rows, chunk.first == 0 ? places : places.sub(chunk.first));
}

}  // namespace millrace
