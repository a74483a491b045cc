#include "millrace/model/kernels/philox.h"

#include <gtest/gtest.h>

#include <vector>

namespace millrace::kernels {
namespace {

uint32_t scalar_word(const RandomKey& key, int64_t index) {
  return key.block(static_cast<uint64_t>(index / 4))[index % 4];
}

TEST(PhiloxKernel, GivesTheWordsOfTheScalarGenerator) {
  const RandomKey sizes(1);
  for (const InstructionSet set : instruction_sets()) {
    for (uint64_t trial = 0; trial < 200; ++trial) {
      const RandomKey key = sizes.with(trial);
      // Odd trials carry into the counter's upper word.
      const auto first = static_cast<int64_t>(key.below(0, 300) + trial % 2 * ((4ULL << 32) - 300));
      const auto count = static_cast<int64_t>(key.below(1, 600));
      std::vector<uint32_t> expected(count + 1, 7);
      std::vector<uint32_t> words = expected;
      for (int64_t i = 0; i < count; ++i) {
        expected[i] = scalar_word(key, first + i);
      }
      random_words.on(set)(key, first, count, words.data());
      ASSERT_EQ(words, expected) << name_of(set) << ", trial " << trial;
    }
  }
}

std::vector<float> scalar_draws(const UniformDraws& draws) {
  std::vector<float> all;
  const auto append = [&](const RandomKey& key) {
    for (int64_t i = 0; i < draws.count; ++i) {
      all.push_back(static_cast<float>(((scalar_word(key, i) >> 9) + 0.5) / (1 << 23)));
    }
  };
  if (draws.rows == 0) {
    append(draws.key);
  }
  for (int64_t row = 0; row < draws.rows; ++row) {
    for (int64_t sample = 0; sample < draws.samples; ++sample) {
      append(draws.key.with(row).with(draws.first_sample + sample));
    }
  }
  return all;
}

TEST(PhiloxKernel, FillsAnyRangeOfUniformDraws) {
  for (const InstructionSet set : instruction_sets()) {
    for (uint64_t trial = 0; trial < 100; ++trial) {
      const RandomKey key = RandomKey(2).with(trial);
      const auto below = [&key](uint64_t counter, int64_t bound) {
        return static_cast<int64_t>(key.below(counter, bound));
      };
      const UniformDraws draws{key, 1 + below(0, trial % 2 == 0 ? 9 : 2500), below(1, 3),
                               below(2, 50), 1 + below(3, 4)};
      const std::vector<float> all = scalar_draws(draws);
      const int64_t first = below(4, std::ssize(all));
      std::vector<float> found(all.size() - first);
      fill_uniform.on(set)(draws, first, std::ssize(found), found.data());
      ASSERT_EQ(found, std::vector<float>(all.begin() + first, all.end()))
          << name_of(set) << ", trial " << trial;
    }
  }
}

}  // namespace
}  // namespace millrace::kernels
