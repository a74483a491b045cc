// The random draws of base/random.h, many at a time. Every instruction set gives the same bits.
#pragma once

#include <cstdint>

#include "millrace/base/random.h"
#include "millrace/model/kernels/kernel.h"

namespace millrace::kernels {

inline constexpr int64_t kWordsPerBlock = 4;

// Word i of a key is key.block(i / 4)[i % 4]. Writes `count` words from word `first` on.
MILLRACE_KERNEL(random_words,
                void(const RandomKey& key, int64_t first, int64_t count, uint32_t* out));

// An array [rows, samples, count] of uniform draws. Each sample of each row has a key of its own,
// so its draws do not depend on how the batch is divided.
struct UniformDraws {
  // A draw has 23 random bits, centred in their interval so that neither 0 nor 1 occurs.
  static constexpr int kDroppedBits = 9;

  RandomKey key;
  int64_t count = 0;
  int64_t rows = 0;  // 0: all `count` draws come from `key` itself
  int64_t first_sample = 0;
  int64_t samples = 0;

  // Of an element of the flattened array, whose draw is word `element % count` of that key.
  RandomKey key_of(int64_t element) const {
    const int64_t index = element / count;
    return rows == 0 ? key
                     : key.with(static_cast<uint64_t>(index / samples))
                           .with(static_cast<uint64_t>(first_sample + index % samples));
  }
};

// Writes `count` elements of the flattened array from element `first` on.
MILLRACE_KERNEL(fill_uniform,
                void(const UniformDraws& draws, int64_t first, int64_t count, float* out));

}  // namespace millrace::kernels
