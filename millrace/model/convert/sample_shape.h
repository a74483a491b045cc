// The shape of one sample of a converted model's input or output.
#pragma once

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <vector>

#include "millrace/base/document.h"

namespace millrace::internal {

// The sizes as integers. Throws at the reader's key "shape" if a size is not finite or the sample
// has too many elements.
inline std::vector<int64_t> checked_sample_shape(const Reader& reader,
                                                 const std::vector<double>& sizes) {
  constexpr double kMaxElements = 1e12;
  std::vector<int64_t> shape;
  double elements = 1;
  for (const double size : sizes) {
    elements *= std::max(std::abs(size), 1.0);
    if (!std::isfinite(size) || elements > kMaxElements) {
      throw reader.error("shape", fmt::format("expected finite sizes and at most {:g} elements per "
                                              "sample, found a dimension of {:g}",
                                              kMaxElements, size));
    }
    shape.push_back(static_cast<int64_t>(size));
  }
  return shape;
}

}  // namespace millrace::internal
