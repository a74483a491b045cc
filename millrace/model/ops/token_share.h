// The tokens that one part of a divided sequence has. Private to `model`.
//
// Token i is paired with token length - 1 - i, and a part has a range of the pairs. Under a causal
// mask every pair attends to as many keys, so the parts have equal work. A part's tensors hold its
// tokens in their order.
#pragma once

#include <algorithm>
#include <array>
#include <cstdint>

#include "millrace/model/layer.h"

namespace millrace::internal {

struct TokenShare {
  RowRange pairs;  // the last one has only one token if the length is odd
  int64_t length = 0;

  // The earlier tokens of the pairs, and the later ones, which may be none.
  std::array<RowRange, 2> ranges() const {
    const int64_t later = std::max<int64_t>(0, std::min(pairs.end, length / 2) - pairs.begin);
    return {pairs, {length - pairs.begin - later, length - pairs.begin}};
  }
  int64_t size() const { return pairs.end - pairs.begin + ranges()[1].end - ranges()[1].begin; }
};

// How many of `parts` get tokens. These are the first ones.
inline int parts_with_tokens(int64_t length, int parts) {
  return static_cast<int>(std::min<int64_t>(parts, (length + 1) / 2));
}

inline TokenShare token_share(int64_t length, int part, int parts) {
  const int filled = parts_with_tokens(length, parts);
  return {part < filled ? rows_of_part((length + 1) / 2, part, filled) : RowRange{}, length};
}

}  // namespace millrace::internal
