// When the operators that find rows should leave some out. Private to `model`.
#pragma once

#include <cstdint>

namespace millrace::internal {

// Whether computing only `kept` of `total` rows saves more than packing them costs.
constexpr bool packing_pays(int64_t kept, int64_t total) {
  constexpr int64_t kRowsPerSkippedRow = 16;
  return (total - kept) * kRowsPerSkippedRow >= total;
}

}  // namespace millrace::internal
