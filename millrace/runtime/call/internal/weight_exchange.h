// WeightExchange: one process's part in bringing a call's shared weights from their owners to their
// readers, and their gradients back. It lives for one phase.
//
// Each owner has a share of a stage's weights, sums their gradients, and sends the updated weights.
// That is Theano-MPI's "alltoall-sum-allgather", and sends the bytes of an all-reduce. Some buckets
// go through readers (core/weight_buckets.h), which pass them on from a second thread.
//
// Terms are added in the order of the route, whatever their timing. A process without a
// term, or one that has failed, sends empty messages. One thread at a time may use the object.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/comm/communicator.h"
#include "millrace/comm/exchange/background.h"
#include "millrace/runtime/call/internal/call_gradients.h"

namespace millrace::internal {

class WeightExchange final : public GradientSink {
 public:
  // `communicator` is that of the process's first rank. The arguments outlive the object.
  WeightExchange(const CallProgram& program, Communicator& communicator, uint16_t lane,
                 Background& relays);
  // Ends the world if it has not finished relaying, because the others would wait for it.
  ~WeightExchange() override;
  WeightExchange(const WeightExchange&) = delete;
  WeightExchange& operator=(const WeightExchange&) = delete;

  // Sends this process's own weights, or its slices of them. The others' will be copied into
  // `tensors`, which outlive the object.
  void send_weights(const StateDict& tensors);
  // Receives the weights that the model's layers up to this one read.
  void await_weights(int layer);
  void await_all_weights();

  // Sends a bucket as soon as all of its terms are there. Only for a process with one rank.
  void add(int replica, int layer, StateDict sums) override;
  // Takes the remaining terms. Returns the sums of this process's own weights, and the gradients of
  // weights that are not shared. The sum of a slice is a vector.
  StateDict sum_gradients(StateDict terms);

 private:
  struct Weight {
    std::vector<std::size_t> buckets;
    std::size_t num_sent = 0;   // of their gradients
    WeightBucket::Slice own{};  // the elements that this process owns
  };

  using Turn = std::pair<std::size_t, std::size_t>;  // a place in the order, and the bucket

  Turn turn_of(const BucketRoute& route, std::size_t bucket) const;
  MessageTag tag_of(uint8_t kind, std::size_t bucket, bool is_for_relay) const;
  void send(int to, uint8_t kind, std::size_t bucket, const at::Tensor& values) const;
  at::Tensor receive(int from, uint8_t kind, std::size_t bucket) const;
  void pass_on_weights(std::size_t bucket, const at::Tensor& values) const;
  void relay_weights(std::size_t bucket);
  void relay(std::function<void()> work);
  void await_relays();
  void keep_terms(StateDict terms);
  void send_gradients(std::size_t bucket);
  void relay_gradients();
  at::Tensor sum_of_receivers(std::size_t bucket, const at::Tensor& own) const;
  void finish_gradients(std::size_t bucket);

  const CallProgram& program_;
  const std::vector<WeightBucket>& buckets_;
  Communicator& communicator_;
  const int rank_;
  const uint16_t lane_;
  Background& relays_;
  std::optional<int64_t> last_relay_;   // until it has been awaited
  const StateDict* tensors_ = nullptr;  // null unless weights are on their way
  std::size_t awaited_ = 0;             // the buckets before it have arrived
  StateDict terms_;
  std::map<std::string, Weight> weights_;
  std::vector<int> missing_terms_;  // by bucket
  std::vector<bool> is_sent_;
  // The buckets whose gradients it has yet to relay, with its own terms once those are complete.
  std::map<Turn, std::optional<at::Tensor>, std::greater<>> unrelayed_;
};

}  // namespace millrace::internal
