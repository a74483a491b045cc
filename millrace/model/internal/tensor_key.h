// RandomKey (base/random.h) in int64 tensor arithmetic: the same draws, computed on any device
// without a transfer from the host. Private to `model`.
#pragma once

#include <ATen/core/Tensor.h>

#include <array>
#include <cstdint>
#include <utility>

#include "millrace/base/random.h"

namespace millrace::internal {

// One key, or a tensor of keys. Arguments are int64, not negative, and broadcast against the keys.
class TensorKey {
 public:
  TensorKey(const RandomKey& key, at::Device device);

  // RandomKey::with() of each element.
  TensorKey with(const at::Tensor& parts) const;
  // RandomKey::block() of each element, with the four words of a block next to each other along the
  // last dimension, which is then cut to `count` words.
  at::Tensor words(const at::Tensor& counters, int64_t count) const;

 private:
  explicit TensorKey(std::array<at::Tensor, 2> halves) : halves_(std::move(halves)) {}
  std::array<at::Tensor, 4> philox(const at::Tensor& counters, PhiloxPurpose purpose) const;

  std::array<at::Tensor, 2> halves_;  // 32 bits each, the lower first
};

// [first, first + count) as int64.
at::Tensor counters_from(int64_t first, int64_t count, at::Device device);

}  // namespace millrace::internal
