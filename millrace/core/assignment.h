// Assigns the samples of a step to its microbatches by their lengths.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

namespace millrace {

// Per microbatch, its samples' positions in the step, ascending. A microbatch is empty only if
// there are fewer samples than microbatches, and the empty ones come last.
using Assignment = std::vector<std::vector<std::size_t>>;

// For microbatches that are each padded to their longest sample: minimizes the largest product of
// samples and length. The longest samples come first. Lengths are positive.
Assignment assign_padded(std::span<const int64_t> lengths, int64_t microbatches);

}  // namespace millrace
