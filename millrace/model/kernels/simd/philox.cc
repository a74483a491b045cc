// Philox4x32-10 with one block in each 64-bit lane. A word is the lower half of its lane.
#include "millrace/model/kernels/philox.h"

#include "millrace/model/kernels/simd/vector.h"

#if defined(__SSE2__)
#include <emmintrin.h>
#endif

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

using WideLanes = uint64_t __attribute__((vector_size(4 * kLanes)));
constexpr int kWideLanes = kLanes / 2;
constexpr uint64_t kLowerHalf = 0xFFFFFFFF;
constexpr int kPhiloxChains = 2;  // hide the latency of a round; more would not fit the registers
constexpr int64_t kPhiloxBatch = kPhiloxChains * kWideLanes * kWordsPerBlock;

// Of the lanes' lower halves.
WideLanes wide_product(WideLanes words, uint64_t multiplier) {
  const WideLanes factor = WideLanes{} + multiplier;
#if defined(__AVX512F__)
  return WideLanes(_mm512_maskz_mul_epu32(0xFF, __m512i(words), __m512i(factor)));
#elif defined(__AVX2__)
  return WideLanes(_mm256_mul_epu32(__m256i(words), __m256i(factor)));
#elif defined(__SSE2__)
  return WideLanes(_mm_mul_epu32(__m128i(words), __m128i(factor)));
#else
  return (words & kLowerHalf) * factor;
#endif
}

// The first half of the blocks is in the even lanes, so that no word has to cross 128 bits.
template <int... kLane>
WideLanes block_numbers(std::integer_sequence<int, kLane...> /*lanes*/) {
  return WideLanes{(kLane / 2 + kLane % 2 * (kWideLanes / 2))...};
}

template <int kParity, int... kLane>
void store_blocks(WideLanes front, WideLanes back, uint32_t* out,
                  std::integer_sequence<int, kLane...> /*lanes*/) {
  const WideLanes blocks =
      __builtin_shufflevector(front, back, (kLane / 2 * 2 + kParity + kLane % 2 * kWideLanes)...);
  std::memcpy(out + kParity * kLanes, &blocks, sizeof(blocks));
}

using RoundKeys = std::array<std::array<WideLanes, 2>, internal::kPhiloxRounds>;

RoundKeys round_keys(uint64_t key) {
  RoundKeys keys;
  keys[0] = {WideLanes{} + key, WideLanes{} + (key >> 32)};
  for (std::size_t round = 1; round < keys.size(); ++round) {
    keys[round] = {keys[round - 1][0] + internal::kPhiloxKeySteps[0],
                   keys[round - 1][1] + internal::kPhiloxKeySteps[1]};
  }
  return keys;
}

// Writes kPhiloxBatch words.
void philox_batch(const RoundKeys& keys, uint64_t first_block, uint32_t* out) {
  constexpr auto kAllLanes = std::make_integer_sequence<int, kWideLanes>();
  std::array<std::array<WideLanes, 4>, kPhiloxChains> chains;
  for (int c = 0; c < kPhiloxChains; ++c) {
    const WideLanes counter = block_numbers(kAllLanes) + (first_block + c * kWideLanes);
    chains[c] = {counter, counter >> 32, WideLanes{} + uint64_t{internal::kDraw}, WideLanes{}};
  }
#pragma GCC unroll 10
  for (const auto& [key0, key1] : keys) {
    for (std::array<WideLanes, 4>& words : chains) {
      const WideLanes product0 = wide_product(words[0], internal::kPhiloxMultipliers[0]);
      const WideLanes product1 = wide_product(words[2], internal::kPhiloxMultipliers[1]);
      words = {(product1 >> 32) ^ words[1] ^ key0, product1, (product0 >> 32) ^ words[3] ^ key1,
               product0};
    }
  }
  for (const std::array<WideLanes, 4>& words : chains) {
    const WideLanes front = (words[0] & kLowerHalf) | (words[1] << 32);
    const WideLanes back = (words[2] & kLowerHalf) | (words[3] << 32);
    store_blocks<0>(front, back, out, kAllLanes);
    store_blocks<1>(front, back, out, kAllLanes);
    out += 2 * kLanes;
  }
}

}  // namespace

void random_words(const RandomKey& key, int64_t first, int64_t count, uint32_t* out) {
  const RoundKeys keys = round_keys(key.value());
  for (int64_t done = 0; done < count;) {
    const auto block = static_cast<uint64_t>((first + done) / kWordsPerBlock);
    const int64_t skipped = (first + done) % kWordsPerBlock;
    const int64_t size = std::min(kPhiloxBatch - skipped, count - done);
    if (size == kPhiloxBatch) {
      philox_batch(keys, block, out + done);
    } else {
      std::array<uint32_t, kPhiloxBatch> words;
      philox_batch(keys, block, words.data());
      std::copy_n(words.data() + skipped, size, out + done);
    }
    done += size;
  }
}

void fill_uniform(const UniformDraws& draws, int64_t first, int64_t count, float* out) {
  std::array<uint32_t, 1024> words;
  for (int64_t done = 0; done < count;) {
    const int64_t word = (first + done) % draws.count;
    const int64_t size = std::min({std::ssize(words), draws.count - word, count - done});
    random_words(draws.key_of(first + done), word, size, words.data());
    for (int64_t i = 0; i < size; ++i) {
      const auto bits = static_cast<int32_t>(words[i] >> UniformDraws::kDroppedBits);
      out[done + i] = (static_cast<float>(bits) + 0.5F) * 0x1p-23F;
    }
    done += size;
  }
}

}  // namespace millrace::kernels::MILLRACE_TARGET
