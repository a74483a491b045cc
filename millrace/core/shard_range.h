// How ZeRO divides a stage: into units of consecutive layers, and each unit over the stage's
// replicas (see Shard in core/plan.h). Pure functions.
#pragma once

#include <cstdint>
#include <vector>

namespace millrace {

// Elements [begin, end) of a flat buffer.
struct ShardRange {
  int64_t begin = 0;
  int64_t end = 0;
  int64_t size() const { return end - begin; }
  bool operator==(const ShardRange&) const = default;
};

// Of member `member` (by ascending rank) of `members`: ranges cover all elements in member order
// and begin on multiples of 16 elements, sizes as equal as that allows; empty where there are
// fewer multiples than members.
ShardRange shard_range(int member, int members, int64_t elements);

// The elements in both; empty if there are none.
ShardRange intersection(ShardRange a, ShardRange b);

// `count` runs of `size` elements, of which the first starts at `begin` and each `stride` after the
// one before. Columns of a matrix are one of these.
struct StridedRange {
  int64_t begin = 0;
  int64_t size = 0;
  int64_t stride = 0;
  int64_t count = 1;
  int64_t elements() const { return size * count; }
  bool operator==(const StridedRange&) const = default;
};

// Where the elements `window` of the concatenated ranges lie. No range of the result is empty.
std::vector<StridedRange> select_elements(const std::vector<StridedRange>& ranges,
                                          ShardRange window);

// Smaller layers are merged up to this size, so that a message's latency does not dominate.
inline constexpr int64_t kShardUnitBytes = 1 << 20;

// Layers [first_layer, end_layer) of a stage, which are gathered and reduced together.
struct ShardUnit {
  int first_layer = 0;
  int end_layer = 0;
  int64_t bytes = 0;
};

// Divides layers with these parameter sizes into at least one unit. A unit is larger than
// `unit_bytes` only if it has a single layer with parameters.
std::vector<ShardUnit> shard_units(const std::vector<int64_t>& layer_bytes,
                                   int64_t unit_bytes = kShardUnitBytes);

}  // namespace millrace
