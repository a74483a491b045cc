// Divides a batch into microbatches with similar numbers of live rows (docs/dead-rows.md).
#pragma once

#include <cstdint>
#include <utility>
#include <vector>

#include "millrace/model/model.h"

namespace millrace {

// The positive sizes of `parts` ranges of consecutive samples. Empty if equal sizes are about as
// good, if sizes change the model's results, or if the batch is bad, which its passes report.
std::vector<int64_t> balanced_sizes(const Model& model, const Batch& whole, int64_t parts);

// Returns the least and the most of a converted model's FLOPs that this batch's live rows need, as
// shares of those on all rows.
std::pair<double, double> live_share_bounds(const Model& model, const Batch& whole);

}  // namespace millrace
