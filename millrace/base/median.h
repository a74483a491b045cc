// Quantiles of measurements. Free functions.
#pragma once

#include <algorithm>
#include <cstddef>
#include <utility>
#include <vector>

namespace millrace {

// The value that `share` of the others are below, 0 <= share < 1; 0 of none.
inline double quantile(std::vector<double> values, double share) {
  if (values.empty()) {
    return 0;
  }
  const auto place =
      values.begin() + static_cast<std::ptrdiff_t>(share * static_cast<double>(values.size()));
  std::nth_element(values.begin(), place, values.end());
  return *place;
}

// The upper of two middles; 0 of none.
inline double median(std::vector<double> values) { return quantile(std::move(values), 0.5); }

// The mean of the two middle values, which is unbiased for a few runs; 0 of none.
inline double interpolated_median(std::vector<double> values) {
  const double upper = median(values);
  for (double& value : values) {
    value = -value;
  }
  const double lower = -median(std::move(values));
  return 0.5 * (lower + upper);
}

}  // namespace millrace
