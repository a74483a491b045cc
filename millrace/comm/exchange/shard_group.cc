#include "millrace/comm/exchange/shard_group.h"

#include <algorithm>
#include <array>
#include <functional>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/comm/device_tensors.h"
#include "millrace/comm/inproc/sum.h"

namespace millrace {
namespace {

// Block by block, because `sum` may be one of the shards.
template <class T>
void sum_shards(const std::vector<at::Tensor>& shards, const at::Tensor& sum, bool adds) {
  constexpr int64_t kBlock = 2048;
  std::array<T, kBlock> block{};
  std::vector<const T*> sources(shards.size());
  for (int64_t begin = 0; begin < sum.numel(); begin += kBlock) {
    const int64_t count = std::min(kBlock, sum.numel() - begin);
    for (std::size_t i = 0; i < shards.size(); ++i) {
      sources[i] = shards[i].const_data_ptr<T>() + begin;
    }
    sum_into<T>(sources, count, block.data());
    T* out = sum.data_ptr<T>() + begin;
    if (adds) {
      std::transform(out, out + count, block.begin(), out, std::plus<>());
    } else {
      std::copy_n(block.begin(), count, out);
    }
  }
}

}  // namespace

ShardGroup::ShardGroup(Communicator& communicator, int stage, std::vector<int> ranks)
    : communicator_(communicator),
      stage_(stage),
      ranks_(std::move(ranks)),
      member_(static_cast<int>(std::ranges::find(ranks_, communicator.rank()) - ranks_.begin())),
      group_(communicator.group(ranks_, stage)) {
  MILLRACE_CHECK(member_ < num_members(), "the rank is not a replica of the stage");
}

at::Tensor ShardGroup::shard_of(const at::Tensor& whole, int member) const {
  const ShardRange range = shard_range(member, num_members(), whole.numel());
  return whole.narrow(0, range.begin, range.size());
}

// Of a buffer in which every shard has the size of the largest.
int64_t ShardGroup::padded_elements(int64_t elements) const {
  int64_t largest = 0;
  for (int other = 0; other < num_members(); ++other) {
    largest = std::max(largest, shard_range(other, num_members(), elements).size());
  }
  return largest * num_members();
}

at::Tensor ShardGroup::padded_shard_of(const at::Tensor& padded, int member,
                                       int64_t elements) const {
  return padded.narrow(0, padded.numel() / num_members() * member,
                       shard_range(member, num_members(), elements).size());
}

at::Tensor ShardGroup::with_padding(const at::Tensor& whole) const {
  const int64_t elements = padded_elements(whole.numel());
  if (elements == whole.numel()) {
    return whole;
  }
  at::Tensor padded = whole.new_zeros({elements});
  for (int other = 0; other < num_members(); ++other) {
    padded_shard_of(padded, other, whole.numel()).copy_(shard_of(whole, other));
  }
  return padded;
}

void ShardGroup::copy_without_padding(const at::Tensor& padded, const at::Tensor& whole) const {
  if (padded.numel() == whole.numel()) {
    whole.copy_(padded);
    return;
  }
  for (int other = 0; other < num_members(); ++other) {
    shard_of(whole, other).copy_(padded_shard_of(padded, other, whole.numel()));
  }
}

void ShardGroup::wait(const Pending& pending) {
  if (pending.work != nullptr) {  // an empty buffer starts nothing
    transfer_ += pending.work->wait();
  }
}

MessageTag ShardGroup::tag(int64_t number) const {
  return {.kind = kShardMessage, .stage = stage_, .microbatch = number, .to_stage = stage_};
}

// An empty shard is a message too: it tells the receiver how far this replica has come. That of a
// device stays a tensor, so that it carries an event.
void ShardGroup::send(int member, const at::Tensor& shard) {
  const int rank = ranks_[static_cast<std::size_t>(member)];
  const bool is_needed = shard.numel() > 0 || !shard.is_cpu();
  transfer_.bytes +=
      communicator_.send(rank, tag(num_started_), is_needed ? shard : at::Tensor()).bytes;
}

at::Tensor ShardGroup::receive(int member, int64_t number, const at::Tensor& like) {
  const bool is_empty = like.numel() == 0;
  const Fingerprint expected = fingerprint_of(like);
  Transfer received;
  const at::Tensor shard =
      communicator_.receive(ranks_[static_cast<std::size_t>(member)], tag(number),
                            is_empty ? nullptr : &expected, &received);
  transfer_.wait_s += received.wait_s;
  return is_empty ? like : shard;
}

ShardGroup::Pending ShardGroup::start_all_gather(const at::Tensor& own, int64_t elements) {
  if (BackendCollectives* backend = group_->backend()) {
    Pending pending{.own = own, .result = own.new_empty({padded_elements(elements)})};
    const int64_t size = pending.result.numel() / num_members();
    if (own.numel() < size) {
      pending.own = own.new_zeros({size});
      pending.own.narrow(0, 0, own.numel()).copy_(own);
    }
    if (size > 0) {
      pending.work = backend->start_all_gather(pending.result, pending.own);
    }
    return pending;
  }
  ++num_started_;
  for (int step = 1; step < num_members(); ++step) {
    send((member_ + step) % num_members(), own);
  }
  return {num_started_, own};
}

void ShardGroup::finish_all_gather(const Pending& pending, const at::Tensor& whole) {
  if (pending.result.defined()) {
    wait(pending);
    copy_without_padding(pending.result, whole);
    return;
  }
  for (int step = 0; step < num_members(); ++step) {
    const int other = (member_ + num_members() - step) % num_members();
    const at::Tensor place = shard_of(whole, other);
    const at::Tensor shard = step == 0 ? pending.own : receive(other, pending.number, place);
    if (place.numel() > 0 && place.const_data_ptr() != shard.const_data_ptr()) {
      queue_copy(place, shard);
    }
  }
}

ShardGroup::Pending ShardGroup::start_reduce_scatter(const at::Tensor& whole) {
  if (BackendCollectives* backend = group_->backend()) {
    const at::Tensor terms = with_padding(whole).to(accumulation_dtype(whole.scalar_type()));
    Pending pending{.own = shard_of(whole, member_),
                    .result = terms.new_empty({terms.numel() / num_members()})};
    if (terms.numel() > 0) {
      pending.work = backend->start_reduce_scatter(pending.result, terms);
    }
    return pending;
  }
  ++num_started_;
  for (int step = 1; step < num_members(); ++step) {
    const int other = (member_ + step) % num_members();
    send(other, shard_of(whole, other));
  }
  return {num_started_, shard_of(whole, member_)};
}

void ShardGroup::finish_reduce_scatter(const Pending& pending, const at::Tensor& sum, bool adds) {
  MILLRACE_CHECK(sum.numel() == pending.own.numel());
  if (pending.result.defined()) {
    wait(pending);
    const at::Tensor total = pending.result.narrow(0, 0, sum.numel());
    adds ? sum.add_(total) : sum.copy_(total);
    return;
  }
  std::vector<at::Tensor> shards;
  for (int other = 0; other < num_members(); ++other) {
    shards.push_back(other == member_ ? pending.own : receive(other, pending.number, pending.own));
  }
  MILLRACE_CHECK(is_summable(sum.scalar_type()), "gradients are floating-point numbers");
  const auto all_on_host_as = [&](at::ScalarType dtype) {
    const auto fits = [dtype](const at::Tensor& tensor) {
      return tensor.is_cpu() && tensor.scalar_type() == dtype;
    };
    return fits(sum) && std::ranges::all_of(shards, fits);
  };
  if (all_on_host_as(at::kDouble)) {
    sum_shards<double>(shards, sum, adds);
  } else if (all_on_host_as(at::kFloat)) {
    sum_shards<float>(shards, sum, adds);
  } else if (sum.numel() > 0) {
    const at::Tensor total = sum_in_order(shards, sum.device());
    adds ? sum.add_(total) : sum.copy_(total);
  }
}

Transfer ShardGroup::take_transfer() { return std::exchange(transfer_, Transfer{}); }

}  // namespace millrace
