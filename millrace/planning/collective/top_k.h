// Top-K sparsification: a block's k values of the largest magnitude, each with its 32-bit index.
// The rest decodes to zero. Of equal magnitudes the first is kept, and NaN counts as the largest.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>

#include "millrace/planning/collective/codec.h"

namespace millrace {

inline constexpr int64_t kDefaultTopKRatio = 4;
inline constexpr int64_t kMinTopKRatio = 2;
inline constexpr int64_t kMaxTopKRatio = 1'000'000;

// A codec that drops values. These had no effect on the loss, so a tensor's gradient is sent at the
// indices that the tensor kept.
class Sparsifier : public Codec {
 public:
  // `bytes` is an encoded block of as many values. Keeps its indices, and takes `values` at them.
  virtual void replace_values(std::span<const float> values, std::span<std::byte> bytes) const = 0;
};

// Sends 1/ratio of the bytes: of n values it keeps n / (2 ratio), rounded up.
std::unique_ptr<Sparsifier> make_top_k(int64_t ratio);
// The same as a plain codec, so a gradient keeps its own largest values.
std::unique_ptr<Codec> make_independent_top_k(int64_t ratio);

}  // namespace millrace
