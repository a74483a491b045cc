#include "millrace/core/shard_range.h"

#include <algorithm>

#include "millrace/base/error.h"

namespace millrace {

ShardRange shard_range(int member, int members, int64_t elements) {
  MILLRACE_CHECK(0 <= member && member < members, "the group rank of a shard is out of range");
  constexpr int64_t kUnit = 16;
  const int64_t units = (elements + kUnit - 1) / kUnit;
  const auto border = [&](int64_t index) {
    return std::min(elements, units * index / members * kUnit);
  };
  return {border(member), border(member + 1)};
}

std::vector<StridedRange> select_elements(const std::vector<StridedRange>& ranges,
                                          ShardRange window) {
  std::vector<StridedRange> selected;
  for (const StridedRange& range : ranges) {
    for (ShardRange left = intersection(window, {0, range.elements()}); left.size() > 0;) {
      const int64_t offset = left.begin % range.size;
      const int64_t size = std::min(range.size - offset, left.size());
      selected.push_back({range.begin + left.begin / range.size * range.stride + offset, size,
                          range.stride, size == range.size ? left.size() / size : 1});
      left.begin += selected.back().elements();
    }
    window = {window.begin - range.elements(), window.end - range.elements()};
  }
  return selected;
}

ShardRange intersection(ShardRange a, ShardRange b) {
  const int64_t begin = std::max(a.begin, b.begin);
  return {begin, std::max(begin, std::min(a.end, b.end))};
}

std::vector<ShardUnit> shard_units(const std::vector<int64_t>& layer_bytes, int64_t unit_bytes) {
  std::vector<ShardUnit> units(1);
  for (const int64_t bytes : layer_bytes) {
    const ShardUnit last = units.back();
    if (bytes > 0 && last.bytes > 0 && last.bytes + bytes > unit_bytes) {
      units.push_back({last.end_layer, last.end_layer, 0});
    }
    ++units.back().end_layer;
    units.back().bytes += bytes;
  }
  return units;
}

}  // namespace millrace
