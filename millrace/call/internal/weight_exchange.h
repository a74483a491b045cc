// WeightExchange: one process's part in bringing a call's shared weights from their owners to their
// readers, and their gradients back. It lives for one phase.
//
// Each owner has a share of a stage's weights, sums their gradients, and sends the updated weights.
// That is Theano-MPI's "alltoall-sum-allgather", and sends the bytes of an all-reduce. An owner of
// most weights, such as the script, sends and receives them once, through the readers as relays.
//
// Terms are added in the order of the ranks, whatever their timing. A process without a term, or
// one that has failed, sends empty messages. One thread at a time may use the object.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <string>
#include <vector>

#include "millrace/call/internal/call_gradients.h"
#include "millrace/comm/communicator.h"

namespace millrace::internal {

class WeightExchange final : public GradientSink {
 public:
  // `communicator` is that of the process's first rank. Both outlive the object.
  WeightExchange(const CallProgram& program, Communicator& communicator);

  // Sends this process's own weights. The others' will be copied into `tensors`, which outlive the
  // object.
  void send_weights(const StateDict& tensors);
  // Receives the weights that the model's layers up to this one read.
  void await_weights(int layer);
  void await_all_weights();

  // Sends a bucket as soon as all of its terms are there. Only for a process with one rank.
  void add(int replica, int layer, StateDict sums) override;
  // Takes the remaining terms. Returns the sums of this process's own weights, and the gradients of
  // weights that are not shared.
  StateDict sum_gradients(StateDict terms);

 private:
  enum class Hop : int32_t { kWeightsToRelay, kWeights, kGradients, kGradientsFromRelay };

  bool reads(const WeightBucket& bucket) const;
  void send(int to, Hop hop, std::size_t bucket, const at::Tensor& values);
  at::Tensor receive(int from, Hop hop, std::size_t bucket, int64_t elements);
  void relay_weights(std::size_t bucket);
  void copy_weights(const WeightBucket& bucket, const at::Tensor& values) const;
  void keep_terms(StateDict terms);
  void send_gradients(std::size_t bucket);
  void relay_gradients(std::size_t bucket);
  void finish_gradients(std::size_t bucket);

  const CallProgram& program_;
  const std::vector<WeightBucket>& buckets_;
  Communicator& communicator_;
  const int rank_;
  const StateDict* tensors_ = nullptr;  // null unless weights are on their way
  std::size_t awaited_ = 0;             // the buckets before it have arrived
  StateDict terms_;
  std::map<std::string, std::size_t> bucket_of_;  // by weight
  std::vector<int> missing_terms_;                // by bucket
  std::vector<bool> is_sent_;
  std::map<std::size_t, at::Tensor> own_parts_;  // of relayed buckets' gradients
};

}  // namespace millrace::internal
