// ShardGroup: reduce-scatter and all-gather among the replicas of a sharded stage. They run on the
// group's backend if it has one (Group::backend()), with shards padded to one size. Otherwise every
// replica sends each other one a message, and sums are in rank order. Either way a replica sends
// (P-1)/P of the buffer, which is divided as shard_range() says.
//
// Tensors may be on any device, and sums are made on that of their result.
//
// A collective is started, and finished later; several may be in
// progress. One object per replica, used from its rank's thread; all replicas start the same
// collectives in the same order. What is sent is not copied: do not write to it until a collective
// has finished that the others start after they finish this one.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <memory>
#include <vector>

#include "millrace/comm/communicator.h"
#include "millrace/core/shard_range.h"

namespace millrace {

// MessageTag::kind of its messages; `stage` is the stage, `microbatch` counts collectives.
inline constexpr uint8_t kShardMessage = 113;

class ShardGroup {
 public:
  // A collective that was started. Must not outlive the group.
  struct Pending {
    int64_t number = 0;
    at::Tensor own;  // this replica's contribution
    // On a backend only.
    at::Tensor result{};
    std::unique_ptr<PendingCollective> work{};
  };

  // `ranks`: the stage's, ascending, this one among them. Collective over them.
  ShardGroup(Communicator& communicator, int stage, std::vector<int> ranks);

  int num_members() const { return static_cast<int>(ranks_.size()); }
  int member() const { return member_; }

  // `whole`, of `elements`, becomes all replicas' `own`, joined. `own` may be a range of `whole`.
  // Finishing blocks, and throws what Communicator::receive throws.
  Pending start_all_gather(const at::Tensor& own, int64_t elements);
  void finish_all_gather(const Pending& pending, const at::Tensor& whole);

  // `sum` becomes the sum of all replicas' `whole` over this replica's range, or with `adds` is
  // increased by it. The bits do not depend on timing. `sum` may be
  // that range of `whole`. A 16-bit `whole` is summed in float32, which `sum` may also be.
  Pending start_reduce_scatter(const at::Tensor& whole);
  void finish_reduce_scatter(const Pending& pending, const at::Tensor& sum, bool adds);

  // What was sent and waited since the last call.
  Transfer take_transfer();

 private:
  at::Tensor shard_of(const at::Tensor& whole, int member) const;
  int64_t padded_elements(int64_t elements) const;
  at::Tensor padded_shard_of(const at::Tensor& padded, int member, int64_t elements) const;
  at::Tensor with_padding(const at::Tensor& whole) const;
  void copy_without_padding(const at::Tensor& padded, const at::Tensor& whole) const;
  void wait(const Pending& pending);
  MessageTag tag(int64_t number) const;
  void send(int member, const at::Tensor& shard);
  at::Tensor receive(int member, int64_t number, const at::Tensor& like);

  Communicator& communicator_;
  int stage_;
  std::vector<int> ranks_;
  int member_;
  std::unique_ptr<Group> group_;
  int64_t num_started_ = 0;
  Transfer transfer_;
};

}  // namespace millrace
