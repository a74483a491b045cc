#include "millrace/runtime/sharded_state.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>

#include <algorithm>
#include <utility>

#include "millrace/base/error.h"

namespace millrace {
namespace {

int64_t bytes_of(const at::Tensor& tensor) {
  return tensor.defined() ? static_cast<int64_t>(tensor.nbytes()) : 0;
}

}  // namespace

ShardLayout shard_layout(const Stage& stage, ShardRange range, at::ScalarType dtype) {
  ShardLayout layout;
  layout.flat.elements = range.size();
  layout.flat.dtype = dtype;
  const std::vector<ParameterSlot>& slots = stage.slots();
  for (std::size_t s = 0; s < slots.size(); ++s) {
    const int64_t end = s + 1 < slots.size() ? slots[s + 1].offset : stage.flat_elements();
    if (slots[s].offset < range.end && end > range.begin) {
      layout.slots.push_back(s);
      layout.flat.names.push_back(slots[s].name);
      layout.flat.offsets.push_back(std::max<int64_t>(slots[s].offset - range.begin, 0));
    }
  }
  return layout;
}

ShardedState::ShardedState(Shard shard, ShardGroup group, const Parts& parts)
    : shard_(shard), group_(std::move(group)), parts_(parts) {
  const ShardRange own = group_.own();
  const at::Tensor& newest = parts_.versions.newest();
  slots_ = shard_layout(parts_.stage, own, newest.scalar_type()).slots;
  if (shard_ != Shard::kZero1) {
    gradient_ = at::zeros({own.size()}, newest.options());
    parts_.gradient.reset();
    parts_.gradient_views = PassViews();
  }
  if (frees()) {
    weights_ = newest.narrow(0, own.begin, own.size()).clone();
    free();
  }
}

at::Tensor ShardedState::weights() {
  const ShardRange own = group_.own();
  return frees() ? weights_ : parts_.versions.newest().narrow(0, own.begin, own.size());
}

at::Tensor ShardedState::gradient() {
  const ShardRange own = group_.own();
  return gradient_.defined() ? gradient_ : parts_.gradient.narrow(0, own.begin, own.size());
}

Transfer ShardedState::gather() {
  if (frees()) {
    at::Tensor whole = at::empty({parts_.stage.flat_elements()}, weights_.options());
    const Transfer transfer = group_.all_gather(weights_, whole);
    parts_.versions.restore(std::move(whole));
    freed_ = false;
    return transfer;
  }
  const Transfer transfer = group_.all_gather(weights(), parts_.versions.newest());
  if (shard_ == Shard::kZero1) {
    // Everybody is through with REDUCE and has read the sums of its shard. The own ones were set
    // to zero by the update.
    const ShardRange own = group_.own();
    parts_.gradient.narrow(0, 0, own.begin).zero_();
    parts_.gradient.narrow(0, own.end, parts_.gradient.numel() - own.end).zero_();
  }
  return transfer;
}

void ShardedState::free() {
  MILLRACE_CHECK(frees() && !freed_, "FREE requires zero-3 sharding and gathered weights");
  parts_.versions.release();
  freed_ = true;
}

void ShardedState::prepare_gradient() {
  if (!parts_.gradient.defined()) {
    parts_.gradient = parts_.stage.new_flat();
    parts_.gradient_views = PassViews(parts_.stage, parts_.gradient);
  }
}

Transfer ShardedState::reduce() {
  prepare_gradient();  // a replica without a sample brings zeros
  at::Tensor sum = gradient();
  const Transfer transfer = group_.reduce_scatter(parts_.gradient, sum, gradient_.defined());
  if (gradient_.defined()) {
    // Others may read it still: who reads keeps it.
    parts_.gradient.reset();
    parts_.gradient_views = PassViews();
  }
  return transfer;
}

int64_t ShardedState::weight_bytes() const { return bytes_of(weights_) + parts_.versions.bytes(); }

int64_t ShardedState::gradient_bytes() const {
  return bytes_of(gradient_) + bytes_of(parts_.gradient);
}

}  // namespace millrace
