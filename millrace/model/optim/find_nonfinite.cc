#include "millrace/model/optim/find_nonfinite.h"

#include <algorithm>
#include <atomic>
#include <bit>
#include <cmath>
#include <limits>

#include "millrace/model/intra_op.h"
#include "millrace/model/optim/internal/wide_loop.h"

namespace millrace {
namespace {

template <typename T, typename Bits>
bool are_all_finite(const T* values, int64_t count) {
  // Adding one to an exponent of all ones carries into the sign bit. Unlike std::isfinite, these
  // integer operations vectorize on every instruction set.
  constexpr auto kExponent = std::bit_cast<Bits>(std::numeric_limits<T>::infinity());
  constexpr auto kOne = std::bit_cast<Bits>(std::numeric_limits<T>::min());
  Bits carries = 0;
  for (int64_t i = 0; i < count; ++i) {
    carries |= (std::bit_cast<Bits>(values[i]) & kExponent) + kOne;
  }
  return carries < kExponent + kOne;
}

// The index of the first element that is not finite, or `count`.
template <typename T, typename Bits>
int64_t first_nonfinite(const T* values, int64_t count) {
  std::atomic<bool> finite = true;
  parallel_ranges(count, 1, [&](int64_t begin, int64_t end) {
    if (!internal::run_wide_loop(
            [&] { return are_all_finite<T, Bits>(values + begin, end - begin); })) {
      finite = false;
    }
  });
  if (finite) {
    return count;
  }
  return std::find_if(values, values + count, [](T x) { return !std::isfinite(x); }) - values;
}

}  // namespace

std::optional<int64_t> find_nonfinite(const at::Tensor& values, ShardRange range) {
  const int64_t count = range.size();
  const int64_t index =
      values.scalar_type() == at::kDouble
          ? first_nonfinite<double, uint64_t>(values.data_ptr<double>() + range.begin, count)
          : first_nonfinite<float, uint32_t>(values.data_ptr<float>() + range.begin, count);
  if (index == count) {
    return std::nullopt;
  }
  return range.begin + index;
}

}  // namespace millrace
