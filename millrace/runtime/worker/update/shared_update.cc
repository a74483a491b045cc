#include "millrace/runtime/worker/update/shared_update.h"

#include <ATen/ops/empty.h>

#include <algorithm>
#include <limits>
#include <utility>

#include "millrace/comm/inproc/sum.h"
#include "millrace/model/optim/find_nonfinite.h"

namespace millrace {
namespace {

// Six chunks (two gradients, two copies of the weights, Adam's moments) fit a second-level cache.
constexpr int64_t kSharedChunkBytes = 32 << 10;
constexpr int64_t kShareIsFinite = std::numeric_limits<int64_t>::max();

template <typename T>
std::vector<T*> replica_pointers(const std::vector<at::Tensor>& tensors) {
  std::vector<T*> pointers;
  for (const at::Tensor& tensor : tensors) {
    pointers.push_back(tensor.data_ptr<T>());
  }
  return pointers;
}

}  // namespace

SharedUpdate::SharedUpdate(std::unique_ptr<Group> group, const at::Tensor& gradient,
                           Optimizer& optimizer)
    : group_(std::move(group)),
      member_(static_cast<std::size_t>(group_->member())),
      optimizer_(optimizer) {
  Transfer ignored;
  gradients_ = group_->all_gather_views(gradient, ignored);
  share_state();
}

void SharedUpdate::share_state() {
  while (num_shared_ < optimizer_.state().size()) {
    const OptimizerBuffer& buffer = optimizer_.state()[num_shared_++];
    const at::Tensor first = first_of(buffer.tensor);
    if (member_ != 0) {
      buffer.tensor.set_(first);  // the optimizer's other handles follow
    }
  }
}

at::Tensor SharedUpdate::first_of(const at::Tensor& own) {
  Transfer ignored;
  return group_->all_gather_views(own, ignored).front();
}

ShardRange SharedUpdate::own_share() const {
  const at::Tensor& gradient = gradients_[member_];
  const Share share = share_of(group_->member(), static_cast<int>(gradients_.size()),
                               gradient.numel(), static_cast<int64_t>(gradient.element_size()));
  return {share.begin, share.end};
}

Transfer SharedUpdate::all_reduce() { return group_->all_reduce_sum(gradients_[member_]); }

Transfer SharedUpdate::await_gradients() {
  Transfer transfer = group_->barrier();
  const auto element_bytes = static_cast<int64_t>(gradients_[member_].element_size());
  transfer.bytes = 2 * (std::ssize(gradients_) - 1) * own_share().size() * element_bytes;
  return transfer;
}

// Returns the index at which the check failed, or kShareIsFinite.
template <typename T>
int64_t SharedUpdate::update_share(const at::Tensor& current, std::vector<at::Tensor>& targets,
                                   Prologue prologue) {
  constexpr int64_t kChunk = kSharedChunkBytes / static_cast<int64_t>(sizeof(T));
  const std::vector<T*> gradients = replica_pointers<T>(gradients_);
  const std::vector<T*> weights = replica_pointers<T>(targets);
  const ShardRange share = own_share();
  for (int64_t begin = share.begin; begin < share.end; begin += kChunk) {
    const ShardRange chunk{begin, std::min(begin + kChunk, share.end)};
    if (prologue != Prologue::kNothing) {
      sum_into_all<T>(gradients, chunk.begin, chunk.end);
    }
    if (prologue == Prologue::kSumAndCheck) {
      if (const auto index = find_nonfinite(gradients_[member_], chunk)) {
        return *index;
      }
    }
    optimizer_.update_range(current, targets[member_], gradients_[member_], chunk);
    for (std::size_t other = 0; other < weights.size(); ++other) {
      if (other != member_) {
        std::fill_n(gradients[other] + begin, chunk.size(), T{0});
      }
      if (weights[other] != weights[member_]) {
        std::copy_n(weights[member_] + begin, chunk.size(), weights[other] + begin);
      }
    }
  }
  return kShareIsFinite;
}

std::optional<int64_t> SharedUpdate::apply(const at::Tensor& current, const at::Tensor& target,
                                           const UpdateFactors& factors, Prologue prologue,
                                           Transfer& transfer) {
  optimizer_.begin_update(factors);
  // Between the two all-gathers, each element of every replica's buffers belongs to one replica.
  std::vector<at::Tensor> targets = group_->all_gather_views(target, transfer);
  const at::Tensor outcome = at::empty({1}, at::kLong);
  *outcome.data_ptr<int64_t>() = target.scalar_type() == at::kDouble
                                     ? update_share<double>(current, targets, prologue)
                                     : update_share<float>(current, targets, prologue);
  for (const at::Tensor& each : group_->all_gather_views(outcome, transfer)) {
    if (const int64_t index = *each.data_ptr<int64_t>(); index != kShareIsFinite) {
      return index;  // shares are in member order
    }
  }
  return std::nullopt;
}

}  // namespace millrace
