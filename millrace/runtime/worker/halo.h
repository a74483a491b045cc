// Halo: for a stage whose first input also needs rows that its other replicas hold. It executes the
// schedule's halo actions, and keeps the rows and their gradients between them.
//
// Used from its rank's thread only. A `feed` is that of the running segment.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "millrace/comm/communicator.h"
#include "millrace/core/action.h"
#include "millrace/model/stage.h"
#include "millrace/runtime/worker/feed.h"

namespace millrace {

class Halo {
 public:
  virtual ~Halo() = default;

  // SEND_HF, given the microbatch's own rows; SEND_HB; RECV_HF and RECV_HB.
  virtual Transfer send_rows(const Feed& feed, const Action& action, const at::Tensor& rows) = 0;
  virtual Transfer send_gradients(const Feed& feed, const Action& action) = 0;
  virtual Transfer receive(const Feed& feed, const Action& action) = 0;

  // All rows that a forward pass reads, given the microbatch's own.
  virtual at::Tensor extend(const Feed& feed, int64_t microbatch, const at::Tensor& rows) = 0;
  // Adds the gradients of all those rows to their sums. It may write to the tensor.
  virtual void add_gradients(const Feed& feed, int64_t microbatch, at::Tensor gradients) = 0;
  // Takes out the sums of the microbatch's own rows.
  virtual at::Tensor take_gradients(const Feed& feed, int64_t microbatch) = 0;

  // One for exact forward passes over `feed`, which leave this one as it is.
  virtual std::unique_ptr<Halo> for_evaluation(const Feed& feed) const = 0;
  // By name, the memory that can pass from one step to the next.
  virtual std::vector<std::pair<std::string, at::Tensor>> state() const = 0;
};

// The communicator outlives the halo.
using HaloFactory =
    std::function<std::unique_ptr<Halo>(const Stage& stage, Communicator& communicator)>;

}  // namespace millrace
