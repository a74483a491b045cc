#include "millrace/runtime/stage/stage_peers.h"

#include <ATen/ops/cat.h>

#include <algorithm>
#include <utility>

#include "millrace/comm/exchange/all_gather.h"
#include "millrace/model/device.h"

namespace millrace {
namespace {

// Above those of actions, engines, rules and sessions.
constexpr uint8_t kPartMessage = 121;

// Whether a size besides that of `dim` is 0. Only messages then tell the parts' shapes.
bool all_parts_are_empty(const at::Tensor& own, int64_t dim) {
  return std::count(own.sizes().begin(), own.sizes().end(), 0) > (own.size(dim) == 0 ? 1 : 0);
}

}  // namespace

StagePeers::StagePeers(Communicator& communicator, std::vector<int> ranks, int part, int stage)
    : communicator_(communicator), ranks_(std::move(ranks)), part_(part), stage_(stage) {
  std::vector<int> members = ranks_;
  std::sort(members.begin(), members.end());
  group_ = communicator.group(members);  // without the stage, so that no codec touches activations
}

bool StagePeers::gathers_on_backend(const at::Tensor& own, int64_t dim) const {
  const BackendCollectives* backend = group_->backend();
  return backend != nullptr && (backend->has_device_backend() || parts() > kMostPairwiseMembers) &&
         !all_parts_are_empty(own, dim);
}

// The members' tensors are flat, and in order of ranks.
at::Tensor StagePeers::join(const Tensors& of_members, const at::Tensor& own, int64_t dim) const {
  std::vector<int64_t> shape = own.sizes().vec();
  shape.at(static_cast<std::size_t>(dim < 0 ? dim + own.dim() : dim)) = -1;
  const std::vector<int>& members = group_->ranks();
  Tensors of_parts;
  for (const int rank : ranks_) {
    const auto member = std::ranges::lower_bound(members, rank) - members.begin();
    of_parts.push_back(of_members[static_cast<std::size_t>(member)].view(shape));
  }
  return at::cat(of_parts, dim);
}

at::Tensor StagePeers::gather_equal(const at::Tensor& own, int64_t dim) {
  if (!gathers_on_backend(own, dim)) {
    return gather(own, dim);
  }
  return join(all_gather_even(*group_, own.flatten(), transfer_).unbind(), own, dim);
}

at::Tensor StagePeers::gather(const at::Tensor& own, int64_t dim) {
  if (gathers_on_backend(own, dim)) {
    return join(all_gather_uneven(*group_, own.flatten(), transfer_), own, dim);
  }
  return at::cat(exchange(Tensors(ranks_.size(), own.contiguous()),
                          std::vector<bool>(ranks_.size(), true), own.device()),
                 dim);
}

Tensors StagePeers::exchange(const Tensors& outgoing, const std::vector<bool>& incoming,
                             at::Device device) {
  const auto next_tag = [this](int64_t& count) {
    return MessageTag{.kind = kPartMessage, .stage = stage_, .microbatch = count++};
  };
  const auto self = static_cast<std::size_t>(part_);
  for (std::size_t part = 0; part < ranks_.size(); ++part) {
    if (part != self && outgoing[part].defined()) {
      const Transfer sent =
          communicator_.send(ranks_[part], next_tag(num_sent_[part]), outgoing[part]);
      transfer_.wait_s += sent.wait_s;
      transfer_.bytes += sent.bytes;
    }
  }
  Tensors tensors(ranks_.size());
  tensors[self] = outgoing[self];
  for (std::size_t part = 0; part < ranks_.size(); ++part) {
    if (part != self && incoming[part]) {
      Transfer received;
      tensors[part] = on_device(
          communicator_.receive(ranks_[part], next_tag(num_received_[part]), nullptr, &received),
          device);
      transfer_.wait_s += received.wait_s;
    }
  }
  return tensors;
}

at::Tensor StagePeers::sum(at::Tensor own) {
  const Transfer moved = group_->all_reduce_sum(own);
  transfer_.wait_s += moved.wait_s;
  transfer_.bytes += moved.bytes;
  return own;
}

Transfer StagePeers::take_transfer() { return std::exchange(transfer_, Transfer{}); }

}  // namespace millrace
