// HaloExchange: executes the halo actions of one replica of a stage, on its EmbeddingStore. An
// action is one message to or from each peer that has rows to exchange for the chunk.
//
// Used from its rank's thread only.
#pragma once

#include <memory>
#include <vector>

#include "millrace/comm/communicator.h"
#include "millrace/core/action.h"
#include "millrace/methods/gnn/torch/runtime/embedding_store.h"
#include "millrace/model/stage.h"

namespace millrace {

class HaloExchange {
 public:
  // `input`: the stage's first, which its first layer aggregates. `ranks`: of the stage, by
  // partition. The communicator outlives the object.
  HaloExchange(const Border& input, at::Device device, const gnn::Partition& partition,
               const GraphPlan& plan, std::vector<int> ranks, Communicator& communicator);

  // For an exact pass over the same partition as one chunk, with a store of its own.
  HaloExchange for_evaluation(const gnn::Chunk& chunk) const;

  EmbeddingStore& store() const { return *store_; }
  // False if no layer before the stage has parameters. SEND_HB and RECV_HB then do nothing.
  bool has_gradients() const { return has_gradients_; }

  // SEND_HF. `rows`: the chunk's own.
  Transfer send_rows(const Action& action, const gnn::Chunk& chunk, const at::Tensor& rows) const;
  Transfer send_gradients(const Action& action, const gnn::Chunk& chunk) const;  // SEND_HB
  Transfer receive(const Action& action, const gnn::Chunk& chunk) const;         // RECV_HF, RECV_HB

 private:
  Transfer send(const Action& action, int peer, at::Tensor rows) const;
  at::Tensor receive_from(const Action& action, int peer, int64_t rows, Transfer& total) const;

  StoreFormat format_;
  bool has_gradients_;
  int num_chunks_;
  std::vector<int> ranks_;
  int partition_;
  Communicator* communicator_;
  std::shared_ptr<EmbeddingStore> store_;
};

}  // namespace millrace
