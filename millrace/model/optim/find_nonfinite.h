// The check of a gradient that precedes its update on the CPU.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <optional>

#include "millrace/core/shard_range.h"

namespace millrace {

// The index of the first NaN or infinity within `range` of a flat tensor on the CPU.
std::optional<int64_t> find_nonfinite(const at::Tensor& values, ShardRange range);

}  // namespace millrace
