// Collectives over some ranks of a tensor-parallel group, made of the group's messages. The other
// ranks take no part. Used from the rank's thread.
#pragma once

#include <vector>

#include "millrace/model/layer.h"

namespace millrace::internal {

class SubgroupPeers final : public LayerPeers {
 public:
  // `members` are parts of `group`, which outlives the object. Only a member may call the methods.
  SubgroupPeers(LayerPeers& group, std::vector<int> members);

  int part() const override;
  int parts() const override { return static_cast<int>(members_.size()); }
  at::Tensor gather(const at::Tensor& own, int64_t dim) override;
  at::Tensor sum(at::Tensor own) override;
  Tensors exchange(const Tensors& outgoing, const std::vector<bool>& incoming,
                   at::Device device) override;

 private:
  LayerPeers& group_;
  std::vector<int> members_;
};

}  // namespace millrace::internal
