// Top-K sparsification: a block's k values of the largest magnitude, each with its 32-bit index.
// The rest decodes to zero. Of equal magnitudes the first is kept, and NaN counts as the largest.
#pragma once

#include <cstdint>
#include <memory>

#include "millrace/collective/codec.h"

namespace millrace {

inline constexpr int64_t kDefaultTopKRatio = 100;
inline constexpr int64_t kMinTopKRatio = 2;
inline constexpr int64_t kMaxTopKRatio = 1'000'000;

// Sends 1/ratio of the bytes: of n values it keeps n / (2 ratio), rounded up.
std::unique_ptr<Codec> make_top_k(int64_t ratio);

}  // namespace millrace
