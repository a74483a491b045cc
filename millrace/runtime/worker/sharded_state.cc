#include "millrace/runtime/worker/sharded_state.h"

#include <algorithm>
#include <ranges>
#include <utility>

#include "millrace/base/error.h"

namespace millrace {
namespace {

// Of the allocation, of which the tensor may be a part.
int64_t allocated_bytes(const at::Tensor& tensor) {
  return tensor.defined() ? static_cast<int64_t>(tensor.storage().nbytes()) : 0;
}

bool adds_gradients(Pass pass) { return pass == Pass::kBackward || pass == Pass::kWeightGradient; }

}  // namespace

ShardedState::ShardedState(Shard shard, ShardGroup group, const Whole& whole, int64_t unit_bytes,
                           uint64_t seed)
    : shard_(shard),
      group_(std::move(group)),
      whole_(whole),
      layout_(whole.stage, group_.member(), group_.num_members(), unit_bytes),
      first_needed_(static_cast<std::size_t>(whole.stage.num_layers())),
      last_needed_(first_needed_.size()),
      unit_weights_(layout_.units().size()),
      unit_sums_(layout_.units().size()) {
  if (shard_ != Shard::kZero1) {
    gradient_ = whole.stage.store().zeros(layout_.packed_elements());
  }
  if (shards_weights()) {
    weights_ = whole.stage.store().zeros(layout_.packed_elements());
  }
  for (std::size_t index = 0; index < layout_.units().size(); ++index) {
    const ShardLayout::Unit& each = unit(index);
    first_needed_[static_cast<std::size_t>(each.first_layer)].push_back(index);
    last_needed_[static_cast<std::size_t>(each.last_user)].push_back(index);
    unit_of_layer_.resize(static_cast<std::size_t>(each.end_layer), index);
    if (shards_weights()) {
      whole.stage.initialize(layout_.view(weights_, each.own), each.own.begin, seed);
    }
  }
  for (const std::vector<std::size_t>& units : std::views::reverse(last_needed_)) {
    backward_order_.insert(backward_order_.end(), units.begin(), units.end());
  }
}

void ShardedState::begin_segment(bool layerwise, std::function<void()> on_allocation) {
  layerwise_ = layerwise;
  on_allocation_ = std::move(on_allocation);
  group_.take_transfer();  // of an evaluation
}

at::Tensor ShardedState::weights() {
  return shards_weights() ? weights_ : whole_.versions.newest();
}

at::Tensor ShardedState::gradient() const {
  return shard_ == Shard::kZero1 ? whole_.gradient : gradient_;
}

void ShardedState::gather() {
  if (shards_weights() && layerwise_) {
    return;
  }
  for (std::size_t index = 0; index < layout_.units().size(); ++index) {
    gather_next(Pass::kForward);
  }
  if (shard_ == Shard::kZero1) {
    whole_.gradient.zero_();  // only now have all replicas read their shards of it
  }
}

void ShardedState::free() {
  MILLRACE_CHECK(shards_weights(), "FREE requires zero-3 sharding");
  std::ranges::fill(unit_weights_, UnitBuffer{});
  spare_.clear();
}

void ShardedState::reduce() {
  for (std::size_t index = 0; !layerwise_ && index < layout_.units().size(); ++index) {
    start_reduction(index);
  }
  finish_reduction();
}

void ShardedState::enter(Pass pass, int layer) {
  const auto& needed = pass == Pass::kForward ? first_needed_ : last_needed_;
  for (const std::size_t index : needed[static_cast<std::size_t>(layer)]) {
    if (layerwise_ && shards_weights() && pass != Pass::kWeightGradient) {
      gather_next(pass);
    }
    if (adds_gradients(pass)) {
      prepare_sums(index);
    }
  }
}

void ShardedState::leave(Pass pass, int layer) {
  if (!layerwise_) {
    return;
  }
  const auto& done = pass == Pass::kForward ? last_needed_ : first_needed_;
  for (const std::size_t index : done[static_cast<std::size_t>(layer)]) {
    free_unit(index);
    if (adds_gradients(pass)) {
      start_reduction(index);
    }
  }
  if (layer == 0) {
    finish_reduction();
  }
}

const Tensors& ShardedState::weights(int layer) {
  return shards_weights() ? views_of(unit_weights_, layer)
                          : whole_.versions.newest_views()[static_cast<std::size_t>(layer)];
}

const Tensors& ShardedState::sums(int layer) {
  return shard_ == Shard::kZero1 ? whole_.gradient_views[static_cast<std::size_t>(layer)]
                                 : views_of(unit_sums_, layer);
}

const Tensors& ShardedState::views_of(const std::vector<UnitBuffer>& buffers, int layer) const {
  const std::size_t index = unit_of_layer_[static_cast<std::size_t>(layer)];
  MILLRACE_CHECK(buffers[index].flat.defined(), "a layer runs while its ZeRO unit is not whole");
  return buffers[index].views[static_cast<std::size_t>(layer - unit(index).first_layer)];
}

void ShardedState::hold(std::size_t index, at::Tensor flat, UnitBuffer& buffer) {
  buffer.views = whole_.stage.views(flat, unit(index).first_layer, unit(index).end_layer);
  buffer.flat = std::move(flat);
  if (on_allocation_) {
    on_allocation_();
  }
}

ShardGroup::Pending ShardedState::start_gather(std::size_t index) {
  return group_.start_all_gather(layout_.view(weights(), unit(index).own), unit(index).all.size());
}

// The smallest spare buffer that is large enough, or a new one in place of all spare ones.
at::Tensor ShardedState::take_gather_buffer(int64_t elements) {
  std::ranges::sort(spare_, {}, allocated_bytes);
  const auto found = std::ranges::find_if(spare_, [&](const at::Tensor& buffer) {
    return allocated_bytes(buffer) >= elements * buffer.element_size();
  });
  if (found == spare_.end()) {
    spare_.clear();
    return whole_.stage.store().empty(elements);
  }
  at::Tensor buffer = std::move(*found);
  spare_.erase(found);
  buffer.resize_({elements});  // keeps its allocation
  return buffer;
}

// Gathers the pass's next unit and starts on the one after it. Starting it any earlier would let
// the replicas run further ahead of each other, and pile up shards at the slowest.
void ShardedState::gather_next(Pass pass) {
  const auto unit_at = [&](std::size_t position) {
    return pass == Pass::kForward ? position : backward_order_[position];
  };
  const std::size_t index = unit_at(num_gathered_);
  const ShardRange all = unit(index).all;
  if (num_gathered_ == 0) {
    prefetch_ = start_gather(index);
  }
  const at::Tensor flat = shards_weights() ? take_gather_buffer(all.size())
                                           : weights().narrow(0, all.begin, all.size());
  group_.finish_all_gather(std::exchange(prefetch_, ShardGroup::Pending()), flat);
  num_gathered_ = (num_gathered_ + 1) % layout_.units().size();
  if (num_gathered_ > 0) {
    prefetch_ = start_gather(unit_at(num_gathered_));
  }
  if (shards_weights()) {
    hold(index, flat, unit_weights_[index]);
  }
}

void ShardedState::free_unit(std::size_t index) {
  at::Tensor flat = std::exchange(unit_weights_[index], {}).flat;
  // A layer may have returned a view of its weights, which must not be overwritten.
  if (flat.defined() && flat.storage().use_count() == 1) {
    spare_.push_back(std::move(flat));
  }
}

// A new buffer each time, because the other replicas read the last one for as long as they need.
void ShardedState::prepare_sums(std::size_t index) {
  if (shard_ != Shard::kZero1 && !unit_sums_[index].flat.defined()) {
    hold(index, whole_.stage.store().zeros(unit(index).all.size()), unit_sums_[index]);
  }
}

// One reduction is in progress at a time.
void ShardedState::start_reduction(std::size_t index) {
  finish_reduction();
  prepare_sums(index);  // a replica without a sample adds zeros
  const ShardRange all = unit(index).all;
  const at::Tensor flat = shard_ == Shard::kZero1 ? whole_.gradient.narrow(0, all.begin, all.size())
                                                  : unit_sums_[index].flat;
  reduction_ = Reduction{index, group_.start_reduce_scatter(flat)};
}

void ShardedState::finish_reduction() {
  if (const std::optional<Reduction> reduction = std::exchange(reduction_, std::nullopt)) {
    group_.finish_reduce_scatter(reduction->pending,
                                 layout_.view(gradient(), unit(reduction->unit).own),
                                 shard_ != Shard::kZero1);
    unit_sums_[reduction->unit] = {};
  }
}

at::Tensor ShardedState::join(const at::Tensor& buffer) {
  at::Tensor joined = whole_.stage.new_flat();
  for (const ShardLayout::Unit& each : layout_.units()) {
    group_.finish_all_gather(
        group_.start_all_gather(layout_.view(buffer, each.own).clone(), each.all.size()),
        joined.narrow(0, each.all.begin, each.all.size()));
  }
  group_.take_transfer();  // not part of training
  return joined;
}

int64_t ShardedState::weight_bytes() const {
  int64_t bytes = allocated_bytes(weights_);
  for (const UnitBuffer& buffer : unit_weights_) {
    bytes += allocated_bytes(buffer.flat);
  }
  for (const at::Tensor& buffer : spare_) {
    bytes += allocated_bytes(buffer);
  }
  return bytes;
}

int64_t ShardedState::gradient_bytes() const {
  int64_t bytes = allocated_bytes(gradient_);
  for (const UnitBuffer& buffer : unit_sums_) {
    bytes += allocated_bytes(buffer.flat);
  }
  return bytes;
}

}  // namespace millrace
