#include "millrace/model/internal/tensor_key.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/full.h>
#include <ATen/ops/stack.h>

namespace millrace::internal {
namespace {

constexpr int64_t kWordBits = 32;
constexpr int64_t kWordMask = (int64_t{1} << kWordBits) - 1;

at::Tensor word_on(at::Device device, uint64_t bits) {
  return at::full({1}, static_cast<int64_t>(bits & kWordMask),
                  at::TensorOptions(at::kLong).device(device));
}

struct WordProduct {
  at::Tensor high;
  at::Tensor low;
};

// The product may exceed int64, so this multiplies by `factor` - 2^32 and corrects the upper half.
WordProduct multiply_words(const at::Tensor& words, uint64_t factor) {
  const at::Tensor product = words.mul(static_cast<int64_t>(factor) - kWordMask - 1);
  return {product.bitwise_right_shift(kWordBits).add_(words), product.bitwise_and(kWordMask)};
}

}  // namespace

TensorKey::TensorKey(const RandomKey& key, at::Device device)
    : halves_{word_on(device, key.value()), word_on(device, key.value() >> kWordBits)} {}

std::array<at::Tensor, 4> TensorKey::philox(const at::Tensor& counters,
                                            PhiloxPurpose purpose) const {
  std::array<at::Tensor, 4> state = {
      counters.bitwise_and(kWordMask), counters.bitwise_right_shift(kWordBits),
      word_on(counters.device(), purpose), word_on(counters.device(), 0)};
  std::array<at::Tensor, 2> key = halves_;
  for (int round = 0; round < kPhiloxRounds; ++round) {
    const WordProduct first = multiply_words(state[0], kPhiloxMultipliers[0]);
    const WordProduct second = multiply_words(state[2], kPhiloxMultipliers[1]);
    state = {second.high.bitwise_xor(state[1]).bitwise_xor(key[0]), second.low,
             first.high.bitwise_xor(state[3]).bitwise_xor(key[1]), first.low};
    for (std::size_t half = 0; half < key.size(); ++half) {
      key[half] = key[half].add(int64_t{kPhiloxKeySteps[half]}).bitwise_and(kWordMask);
    }
  }
  return state;
}

TensorKey TensorKey::with(const at::Tensor& parts) const {
  const std::array<at::Tensor, 4> block = philox(parts, kNumberPart);
  return TensorKey(std::array<at::Tensor, 2>{block[0], block[1]});
}

at::Tensor TensorKey::words(const at::Tensor& counters, int64_t count) const {
  return at::stack(philox(counters, kDraw), -1).flatten(-2).narrow(-1, 0, count);
}

at::Tensor counters_from(int64_t first, int64_t count, at::Device device) {
  return at::arange(first, first + count, at::TensorOptions(at::kLong).device(device));
}

}  // namespace millrace::internal
