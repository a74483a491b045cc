#include "millrace/optim/find_nonfinite.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>

namespace millrace {
namespace {

// The index of the first element that is not finite, or `count`.
template <typename T, typename Bits>
int64_t first_nonfinite(const T* values, int64_t count) {
  // Adding one to an exponent of all ones carries into the sign bit. Unlike std::isfinite, these
  // integer operations vectorize on every instruction set.
  constexpr auto kExponent = std::bit_cast<Bits>(std::numeric_limits<T>::infinity());
  constexpr auto kOne = std::bit_cast<Bits>(std::numeric_limits<T>::min());
  Bits carries = 0;
  for (int64_t i = 0; i < count; ++i) {
    carries |= (std::bit_cast<Bits>(values[i]) & kExponent) + kOne;
  }
  if (carries < kExponent + kOne) {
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
