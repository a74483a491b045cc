#include "millrace/model/ops/random_words.h"

#include <ATen/ops/_philox_randint.h>
#include <ATen/ops/empty.h>

#include <algorithm>
#include <cmath>

#include "millrace/model/device/copies.h"

namespace millrace::internal {
namespace {

constexpr int64_t kWordCentre = int64_t{1} << 31;
constexpr int kUniformShift = kernels::UniformDraws::kDroppedBits;
constexpr double kUniformLevels = 1 << (32 - kUniformShift);

std::vector<WordSource> word_sources(const kernels::UniformDraws& draws) {
  if (draws.rows == 0) {
    return {WordSource{draws.key}};
  }
  std::vector<WordSource> sources;
  for (int64_t i = 0; i < draws.rows * draws.samples; ++i) {
    sources.push_back({draws.key_of(i * draws.count)});
  }
  return sources;
}

}  // namespace

RandomWords::RandomWords(const std::vector<WordSource>& rows, int64_t count, at::Device device)
    : centred_(at::empty({std::ssize(rows), count}, at::TensorOptions(at::kInt).device(device))) {
  if (centred_.numel() == 0) {
    return;
  }
  const at::Tensor keys = pinned_empty({std::ssize(rows), 1, 2}, at::kUInt64, device);
  auto* next = static_cast<uint64_t*>(keys.data_ptr());
  for (const WordSource& row : rows) {
    *next++ = row.key.value();
    *next++ = static_cast<uint64_t>(row.first_block);
  }
  at::_philox_randint_(centred_, on_device(keys, device)).bitwise_xor_(-kWordCentre);
}

RandomWords::RandomWords(const kernels::UniformDraws& draws, at::Device device)
    : RandomWords(word_sources(draws), draws.count, device) {}

at::Tensor RandomWords::at_least(uint32_t bound) const {
  return centred_.ge(int64_t{bound} - kWordCentre);
}

// Every intermediate result is exact in float32.
at::Tensor RandomWords::uniform() const {
  return centred_.bitwise_right_shift(kUniformShift)
      .to(at::kFloat)
      .add_(kUniformLevels / 2 + 0.5)
      .mul_(1 / kUniformLevels);
}

at::Tensor RandomWords::uniform_below(float bound) const {
  const auto levels =
      static_cast<int64_t>(std::ceil(std::clamp(bound, 0.0F, 1.0F) * kUniformLevels - 0.5));
  const int64_t end = (levels << kUniformShift) - kWordCentre;
  return end < kWordCentre ? centred_.lt(end) : centred_.le(end - 1);
}

}  // namespace millrace::internal
