// HaloExchange: executes the halo actions of one replica of a stage, on its EmbeddingStore. An
// action is one message to or from each peer that has rows to exchange for the chunk.
//
// Used from its rank's thread only.
#pragma once

#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "millrace/comm/communicator.h"
#include "millrace/core/action.h"
#include "millrace/methods/gnn/graph_plan.h"
#include "millrace/methods/gnn/torch/runtime/embedding_store.h"
#include "millrace/model/stage.h"
#include "millrace/runtime/worker/halo.h"

namespace millrace {

// Its feeds are PartitionFeeds; one for evaluation has each partition as one chunk.
class HaloExchange final : public Halo {
 public:
  // The stage's first layer aggregates its first input. `ranks`: of the stage, by partition. The
  // communicator outlives the object.
  HaloExchange(const Stage& stage, const gnn::Partition& partition, const GraphPlan& plan,
               std::vector<int> ranks, Communicator& communicator);

  Transfer send_rows(const Feed& feed, const Action& action, const at::Tensor& rows) override;
  Transfer send_gradients(const Feed& feed, const Action& action) override;
  Transfer receive(const Feed& feed, const Action& action) override;
  at::Tensor extend(const Feed& feed, int64_t microbatch, const at::Tensor& rows) override;
  void add_gradients(const Feed& feed, int64_t microbatch, at::Tensor gradients) override;
  at::Tensor take_gradients(const Feed& feed, int64_t microbatch) override;
  std::unique_ptr<Halo> for_evaluation(const Feed& feed) const override;
  std::vector<std::pair<std::string, at::Tensor>> state() const override;

 private:
  Transfer send(const Action& action, int peer, at::Tensor rows) const;
  at::Tensor receive_from(const Action& action, int peer, int64_t rows, Transfer& total) const;

  StoreFormat format_;
  // False if no layer before the stage has parameters. SEND_HB and RECV_HB then do nothing.
  bool has_gradients_;
  int num_chunks_;
  std::vector<int> ranks_;
  int partition_;
  Communicator* communicator_;
  std::shared_ptr<EmbeddingStore> store_;
};

}  // namespace millrace
