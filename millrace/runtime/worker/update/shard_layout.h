// ShardLayout: which elements of a ZeRO stage's flat buffers one replica owns. The stage is divided
// into units (core/shard_range.h) and every unit over all replicas, so a replica owns one range per
// unit, and at most one range of each parameter. A *packed* buffer holds these ranges end to end.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <vector>

#include "millrace/core/shard_range.h"
#include "millrace/model/optim/optimizer.h"
#include "millrace/model/stage.h"

namespace millrace {

class ShardLayout {
 public:
  struct Unit {
    int first_layer = 0;
    int end_layer = 0;
    int last_user = 0;  // the last layer that needs it: later than its own if it has a tied weight
    ShardRange all;     // in the flat buffer
    ShardRange own;
    int64_t packed_offset = 0;  // of `own`
  };

  // `stage` must outlive the layout.
  ShardLayout(const Stage& stage, int member, int members, int64_t unit_bytes);

  const std::vector<Unit>& units() const { return units_; }
  int64_t packed_elements() const { return units_.back().packed_offset + units_.back().own.size(); }

  // The owned elements of a parameter, in the flat buffer; may be empty.
  ShardRange own(const ParameterSlot& slot) const;
  // A range of owned elements of the flat buffer, as a view of `buffer`, which is whole or packed.
  at::Tensor view(const at::Tensor& buffer, ShardRange range) const;

  // The parameters with owned elements: their indices in Stage::slots(), the first owned element of
  // each in the flat buffer, and their places in a packed buffer.
  const std::vector<std::size_t>& slots() const { return slots_; }
  const std::vector<int64_t>& flat_offsets() const { return flat_offsets_; }
  FlatLayout packed() const;

 private:
  const Unit& unit_at(int64_t element) const;
  int64_t packed_offset(int64_t element) const;

  const Stage* stage_;
  std::vector<Unit> units_;
  std::vector<std::size_t> slots_;
  std::vector<int64_t> flat_offsets_;
};

}  // namespace millrace
