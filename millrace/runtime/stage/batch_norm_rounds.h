// BatchNormRounds: a BatchNormGroup's statistics by all-gathers, so that a replica needs no
// connection to every other.
//
// An all-gather needs all replicas, but one may end its pass early and go on to other collectives.
// A thread then takes its part with empty tensors, until a round has nothing else.
//
// Lives as long as its stage, because a group connects at first use. Used from the rank's thread.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "millrace/comm/communicator.h"
#include "millrace/comm/exchange/background.h"

namespace millrace {

class BatchNormRounds {
 public:
  // Collective over `replicas`. Null where messages serve: for few replicas, or without a backend.
  static std::unique_ptr<BatchNormRounds> make(Communicator& communicator,
                                               const std::vector<int>& replicas);
  explicit BatchNormRounds(std::unique_ptr<Group> group);

  // The float64 host tensors of the replicas that are still in the pass, in rank order.
  std::vector<at::Tensor> gather(const at::Tensor& own);
  void end_pass();
  // Blocks until all replicas have ended the pass. Must precede the next one.
  void drain();

 private:
  std::vector<at::Tensor> gather_nonempty(const at::Tensor& flat);

  std::unique_ptr<Group> group_;
  std::optional<int64_t> ending_;  // the thread's work
  Background thread_;              // last, so that it ends first
};

}  // namespace millrace
