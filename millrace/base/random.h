// Counter-based random draws: the same key and counter give the same number on every layout, thread
// and machine (normal() too: it uses only operations that IEEE 754 rounds exactly).
//
// Philox4x32-10 after Salmon et al., "Parallel Random Numbers: As Easy as 1, 2, 3", SC'11. No state
// is shared, so draws need no lock and replay exactly.
#pragma once

#include <array>
#include <cstdint>
#include <string_view>
#include <vector>

namespace millrace {

// A key is made by mixing in what a draw depends on: RandomKey(seed).with("init").with(layer_name).
class RandomKey {
 public:
  explicit RandomKey(uint64_t seed);
  RandomKey with(uint64_t part) const;
  RandomKey with(std::string_view part) const;
  // The same for a text in pieces, followed by its size. All but the last are multiples of 8 bytes.
  RandomKey with_piece(std::string_view piece) const;
  RandomKey with_text_end(uint64_t total_bytes) const;

  // Draw number `counter` under this key.
  std::array<uint32_t, 4> block(uint64_t counter) const;
  uint64_t bits(uint64_t counter) const;   // 64 random bits
  double uniform(uint64_t counter) const;  // in [0, 1), 53 bits
  double normal(uint64_t counter) const;   // mean 0, deviation 1
  // In [0, bound), bias below 2^-64 * bound; bound >= 1.
  uint64_t below(uint64_t counter, uint64_t bound) const;

  uint64_t value() const { return key_; }

 private:
  uint64_t key_;
};

// A permutation of 0..size-1 (Fisher-Yates over the key's draws).
std::vector<int64_t> permutation(const RandomKey& key, int64_t size);

namespace internal {
// Multipliers and key increments of the paper, table 2 and section 3.3.
inline constexpr std::array<uint64_t, 2> kPhiloxMultipliers = {0xD2511F53, 0xCD9E8D57};
inline constexpr std::array<uint32_t, 2> kPhiloxKeySteps = {0x9E3779B9, 0xBB67AE85};
inline constexpr int kPhiloxRounds = 10;
// The upper half of the counter says what a block is for, so that a derived key never equals a
// draw.
enum PhiloxPurpose : uint32_t { kDraw = 0, kNumberPart = 1, kTextPart = 2, kTextEnd = 3 };

// The bare generator: ten rounds over a 128-bit counter under a 64-bit key, words least first.
std::array<uint32_t, 4> philox4x32_10(std::array<uint32_t, 4> counter, std::array<uint32_t, 2> key);
}  // namespace internal

}  // namespace millrace
