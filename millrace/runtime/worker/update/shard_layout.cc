#include "millrace/runtime/worker/update/shard_layout.h"

#include <algorithm>
#include <iterator>

namespace millrace {

ShardLayout::ShardLayout(const Stage& stage, int member, int members, int64_t unit_bytes)
    : stage_(&stage) {
  const auto element_bytes = static_cast<int64_t>(c10::elementSize(stage.store().dtype()));
  std::vector<int64_t> layer_bytes;
  for (int layer = 0; layer < stage.num_layers(); ++layer) {
    const auto [begin, end] = stage.flat_range(layer);
    layer_bytes.push_back((end - begin) * element_bytes);
  }
  for (const ShardUnit& layers : shard_units(layer_bytes, unit_bytes)) {
    const ShardRange all{stage.flat_range(layers.first_layer).first,
                         stage.flat_range(layers.end_layer - 1).second};
    const ShardRange own = shard_range(member, members, all.size());
    units_.push_back({.first_layer = layers.first_layer,
                      .end_layer = layers.end_layer,
                      .last_user = stage.last_user(layers.first_layer, layers.end_layer),
                      .all = all,
                      .own = {all.begin + own.begin, all.begin + own.end},
                      .packed_offset = units_.empty() ? 0 : packed_elements()});
  }
  for (std::size_t s = 0; s < stage.slots().size(); ++s) {
    if (const ShardRange range = own(stage.slots()[s]); range.size() > 0) {
      slots_.push_back(s);
      flat_offsets_.push_back(range.begin);
    }
  }
}

const ShardLayout::Unit& ShardLayout::unit_at(int64_t element) const {
  return *std::prev(std::ranges::upper_bound(units_, element, {},
                                             [](const Unit& unit) { return unit.all.begin; }));
}

int64_t ShardLayout::packed_offset(int64_t element) const {
  const Unit& unit = unit_at(element);
  return unit.packed_offset + element - unit.own.begin;
}

ShardRange ShardLayout::own(const ParameterSlot& slot) const {
  return intersection(unit_at(slot.offset).own, {slot.offset, slot.offset + slot.elements});
}

at::Tensor ShardLayout::view(const at::Tensor& buffer, ShardRange range) const {
  if (range.size() == 0) {
    return buffer.narrow(0, 0, 0);
  }
  const bool is_whole = buffer.numel() == stage_->flat_elements();
  return buffer.narrow(0, is_whole ? range.begin : packed_offset(range.begin), range.size());
}

FlatLayout ShardLayout::packed() const {
  FlatLayout layout{.elements = packed_elements(), .offsets = {}, .store = stage_->store()};
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    layout.offsets.push_back(packed_offset(flat_offsets_[i]));
    layout.names.push_back(stage_->slots()[slots_[i]].name);
  }
  return layout;
}

}  // namespace millrace
