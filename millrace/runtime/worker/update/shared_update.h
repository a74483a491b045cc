// SharedUpdate: the update of `bsp` replicas that are threads of one process, on the CPU. Each
// replica works through its share of the flat buffer in cache-sized chunks: it sums the replicas'
// gradients, checks the sum, runs the optimizer, writes the new weights to all replicas and zeroes
// their gradients. Each buffer so passes through memory once. The replicas use one copy of the
// optimizer state, and under the policy `flush` one copy of the weights. The result has the bits of
// an all-reduce and a whole update on every replica.
//
// One object per replica, used from its rank's thread. Every call is collective.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "millrace/comm/communicator.h"
#include "millrace/model/optim/optimizer.h"

namespace millrace {

class SharedUpdate {
 public:
  // What the update does before the optimizer's step.
  enum class Prologue {
    kNothing,  // all_reduce() has summed the gradients
    kSum,      // after await_gradients()
    kSumAndCheck,
  };

  // Replaces the state of `optimizer`, which must outlive this object, by the first replica's.
  SharedUpdate(std::unique_ptr<Group> group, const at::Tensor& gradient, Optimizer& optimizer);

  // The same for the buffers that the optimizers have added since.
  void share_state();
  // Returns the first replica's tensor of this shape.
  at::Tensor first_of(const at::Tensor& own);

  int64_t num_replicas() const { return std::ssize(gradients_); }

  // A REDUCE is one of these two. Both report the bytes of an all-reduce.
  Transfer all_reduce();
  Transfer await_gradients();

  // Fills every replica's `target`, as Optimizer::update does. If the check finds a NaN or an
  // infinity, the update is left incomplete, and all replicas get the index of the first.
  std::optional<int64_t> apply(const at::Tensor& current, const at::Tensor& target,
                               const UpdateFactors& factors, Prologue prologue, Transfer& transfer);

 private:
  ShardRange own_share() const;
  template <typename T>
  int64_t update_share(const at::Tensor& current, std::vector<at::Tensor>& targets,
                       Prologue prologue);

  std::unique_ptr<Group> group_;
  const std::size_t member_;
  Optimizer& optimizer_;
  std::size_t num_shared_ = 0;         // of its buffers
  std::vector<at::Tensor> gradients_;  // by member
};

}  // namespace millrace
