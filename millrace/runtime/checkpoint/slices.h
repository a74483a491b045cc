// Cuts ranges of a flattened tensor into the rectangular slices that a manifest can list. Pure.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/core/checkpoint.h"
#include "millrace/core/shard_range.h"

namespace millrace {

struct RangeSlice {
  TensorSlice slice;    // only its offsets and shape
  StridedRange source;  // where its elements lie among those of the concatenated ranges
};

// Disjoint slices that cover exactly these elements. No ranges stand for the whole tensor.
std::vector<RangeSlice> slices_of_ranges(const std::vector<int64_t>& shape,
                                         const std::vector<StridedRange>& ranges);

}  // namespace millrace
