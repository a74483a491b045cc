// Random inputs, and the comparison with a float64 reference.
#pragma once

#include <algorithm>
#include <cmath>
#include <vector>

#include "millrace/base/random.h"

namespace millrace::kernels {

class Draws {
 public:
  explicit Draws(uint64_t seed) : key_(seed) {}

  int64_t between(int64_t least, int64_t most) {
    return least + static_cast<int64_t>(key_.below(counter_++, most - least + 1));
  }
  bool flag() { return between(0, 1) == 1; }
  // Uniform in [mean - 1, mean + 1).
  std::vector<float> floats(int64_t count, double mean = 0) {
    std::vector<float> values(count);
    for (float& value : values) {
      value = static_cast<float>(mean + 2 * key_.uniform(counter_++) - 1);
    }
    return values;
  }

 private:
  RandomKey key_;
  uint64_t counter_ = 0;
};

// Relative to the largest expected element, or to 1 if that is smaller. Infinite for NaN.
inline double relative_error(const std::vector<float>& found, const std::vector<double>& expected) {
  double error = 0;
  double largest = 1;
  for (std::size_t i = 0; i < expected.size(); ++i) {
    error = std::max(error, std::isnan(found.at(i)) ? INFINITY : std::abs(found[i] - expected[i]));
    largest = std::max(largest, std::abs(expected[i]));
  }
  return error / largest;
}

}  // namespace millrace::kernels
