// Limits on the sizes of built-in models (docs/limits.md). Within them no product of sizes
// overflows.
#pragma once

#include <fmt/format.h>

#include <cstdint>

#include "millrace/core/limits.h"
#include "millrace/model/model.h"

namespace millrace::internal {

// An option that counts layers or blocks.
inline int64_t depth_option(Reader& options, const char* key, int64_t fallback) {
  constexpr int64_t kDepthLimit = 5000;
  return bounded_count(options, key, 1, kDepthLimit, fallback);
}

// An option that is a dimension of tensors.
inline int64_t size_option(Reader& options, const char* key, int64_t fallback) {
  constexpr int64_t kSizeLimit = int64_t{1} << 24;
  return bounded_count(options, key, 1, kSizeLimit, fallback);
}

inline void check_parameter_count(const Model& model, const Reader& options) {
  constexpr double kParameterLimit = 1e12;
  double count = 0;  // Model::num_parameters() could overflow
  for (const LayerPtr& layer : model.layers) {
    for (const ParameterSpec& parameter : layer->parameters()) {
      count += static_cast<double>(parameter.elements());
    }
  }
  if (count > kParameterLimit) {
    throw options.error("width", fmt::format("the model has {:.3g} parameters; the limit is {:g}; "
                                             "use a smaller width or fewer layers",
                                             count, kParameterLimit));
  }
}

}  // namespace millrace::internal
