// The work on a padded sample depends on how many of its positions are in use.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/data/dataset.h"
#include "millrace/model/model.h"

namespace millrace {

// The positions that the attention mask keeps, for each of the data's first `batch` samples. Empty
// unless the model is converted and has such a mask.
std::vector<int64_t> unmasked_lengths(const Model& model, const Dataset& data, int64_t batch);

// The indices of `count` samples at evenly spaced quantiles of `lengths`, which is not empty.
std::vector<int64_t> typical_samples(const std::vector<int64_t>& lengths, int64_t count);

// If such a batch is divided at random: by what fraction the largest part is expected to exceed the
// mean.
double expected_imbalance(const std::vector<int64_t>& lengths, int parts);

}  // namespace millrace
