#include "millrace/model/transforms/subgroup.h"

#include <ATen/ops/cat.h>

#include <algorithm>
#include <utility>

namespace millrace::internal {

SubgroupPeers::SubgroupPeers(LayerPeers& group, std::vector<int> members)
    : group_(group), members_(std::move(members)) {}

int SubgroupPeers::part() const {
  return static_cast<int>(std::ranges::find(members_, group_.part()) - members_.begin());
}

at::Tensor SubgroupPeers::gather(const at::Tensor& own, int64_t dim) {
  return at::cat(exchange(Tensors(members_.size(), own.contiguous()),
                          std::vector<bool>(members_.size(), true), own.device()),
                 dim);
}

// A reduce-scatter and an all-gather.
at::Tensor SubgroupPeers::sum(at::Tensor own) {
  if (parts() == group_.parts()) {
    return group_.sum(std::move(own));
  }
  const Tensors pieces = exchange(own.view({-1}).tensor_split(int64_t{parts()}),
                                  std::vector<bool>(members_.size(), true), own.device());
  at::Tensor total = pieces.front().to(at::promoteTypes(own.scalar_type(), at::kFloat));
  for (std::size_t i = 1; i < pieces.size(); ++i) {
    total = total.add(pieces[i]);
  }
  return gather(total.to(own.scalar_type()), 0).view(own.sizes());
}

Tensors SubgroupPeers::exchange(const Tensors& outgoing, const std::vector<bool>& incoming,
                                at::Device device) {
  Tensors sent(static_cast<std::size_t>(group_.parts()));
  std::vector<bool> expected(sent.size());
  for (std::size_t i = 0; i < members_.size(); ++i) {
    sent[members_[i]] = outgoing[i];
    expected[members_[i]] = incoming[i];
  }
  const Tensors received = group_.exchange(sent, expected, device);
  Tensors of_members;
  for (const int member : members_) {
    of_members.push_back(received[member]);
  }
  return of_members;
}

}  // namespace millrace::internal
