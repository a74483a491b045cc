#include "millrace/runtime/stage/batch_norm_rounds.h"

#include <ATen/ops/empty.h>

#include <utility>

#include "millrace/comm/exchange/all_gather.h"

namespace millrace {

std::unique_ptr<BatchNormRounds> BatchNormRounds::make(Communicator& communicator,
                                                       const std::vector<int>& replicas) {
  if (std::ssize(replicas) <= kMostPairwiseMembers) {
    return nullptr;
  }
  std::unique_ptr<Group> group = communicator.group(replicas);
  if (group->backend() == nullptr) {
    return nullptr;
  }
  return std::make_unique<BatchNormRounds>(std::move(group));
}

BatchNormRounds::BatchNormRounds(std::unique_ptr<Group> group) : group_(std::move(group)) {}

std::vector<at::Tensor> BatchNormRounds::gather_nonempty(const at::Tensor& flat) {
  Transfer transfer;
  std::vector<at::Tensor> all = all_gather_uneven(*group_, flat, transfer);
  std::erase_if(all, [](const at::Tensor& tensor) { return tensor.numel() == 0; });
  return all;
}

std::vector<at::Tensor> BatchNormRounds::gather(const at::Tensor& own) {
  MILLRACE_CHECK(own.is_cpu() && own.scalar_type() == at::kDouble && own.numel() > 0,
                 "batch norm statistics are float64 tensors on the host");
  std::vector<at::Tensor> all = gather_nonempty(own.flatten());
  for (at::Tensor& tensor : all) {
    tensor = tensor.view(own.sizes());
  }
  return all;
}

void BatchNormRounds::end_pass() {
  ending_ = thread_.start([this] {
    const at::Tensor nothing = at::empty({0}, at::kDouble);
    while (!gather_nonempty(nothing).empty()) {
    }
  });
}

void BatchNormRounds::drain() {
  if (const std::optional<int64_t> work = std::exchange(ending_, std::nullopt)) {
    thread_.wait(*work);
  }
}

}  // namespace millrace
