// KeyMask: the keys that one attention's queries may read. Private to `model`.
#pragma once

#include <ATen/core/Tensor.h>
#include <ATen/ops/ones.h>

#include <algorithm>
#include <cstddef>
#include <cstring>
#include <limits>
#include <optional>

namespace millrace::internal {

class KeyMask {
 public:
  // `sizes` are the numbers of samples, queries and keys.
  KeyMask(const std::optional<at::Tensor>& mask, bool causal, at::IntArrayRef sizes)
      : mask_(mask && mask->defined() ? *mask : at::ones({}, at::kBool)), causal_(causal) {
    TORCH_CHECK(mask_.is_cpu(), "expected a mask on the CPU");
    if (mask_.scalar_type() != at::kBool && mask_.scalar_type() != at::kDouble) {
      mask_ = mask_.to(at::kFloat);
    }
    mask_ = mask_.expand({sizes[0], mask_.dim() > 2 ? mask_.size(-3) : 1, sizes[1], sizes[2]});
  }

  void mark_keys(int64_t sample, int64_t query, bool* keys) const {
    const int64_t count = causal_ ? std::min(query + 1, mask_.size(3)) : mask_.size(3);
    const int64_t step = mask_.stride(3);
    for (int64_t head = 0; head < distinct_heads(); ++head) {
      const int64_t first =
          sample * mask_.stride(0) + head * mask_.stride(1) + query * mask_.stride(2);
      if (mask_.scalar_type() == at::kBool) {
        const bool* row = mask_.const_data_ptr<bool>() + first;
        for (int64_t k = 0; k < count; ++k) {
          keys[k] |= row[k * step];
        }
      } else if (mask_.scalar_type() == at::kFloat) {
        mark_unmasked(mask_.const_data_ptr<float>() + first, step, count, keys);
      } else {
        mark_unmasked(mask_.const_data_ptr<double>() + first, step, count, keys);
      }
    }
  }

  // Whether two samples have the same entries for this query.
  bool is_equal(int64_t sample, int64_t other, int64_t query) const {
    const auto size = static_cast<int64_t>(mask_.element_size());
    const auto* all = static_cast<const std::byte*>(mask_.const_data_ptr());
    for (int64_t head = 0; mask_.stride(0) != 0 && head < distinct_heads(); ++head) {
      const std::byte* row = all + size * (head * mask_.stride(1) + query * mask_.stride(2));
      const int64_t step = size * mask_.stride(3);
      const int64_t piece = step == size ? size * mask_.size(3) : size;
      for (int64_t key = 0; key < mask_.size(3); key += piece / size) {
        if (std::memcmp(row + key * step + size * sample * mask_.stride(0),
                        row + key * step + size * other * mask_.stride(0), piece) != 0) {
          return false;
        }
      }
    }
    return true;
  }

 private:
  // A key whose additive mask lies this far below the query's largest has probability 0.
  static constexpr double kMaskedGap = 1e8;

  int64_t distinct_heads() const {
    return std::min(mask_.size(1), mask_.stride(1) == 0 ? 1 : mask_.size(1));
  }

  // A query that masks all keys by one finite number reads them all.
  template <typename Float>
  static void mark_unmasked(const Float* row, int64_t step, int64_t count, bool* keys) {
    constexpr Float kNever = -std::numeric_limits<Float>::infinity();
    Float top = kNever;
    for (int64_t k = 0; k < count; ++k) {
      top = std::max(top, row[k * step]);
    }
    const Float least =
        std::max(top - static_cast<Float>(kMaskedGap), std::numeric_limits<Float>::lowest());
    for (int64_t k = 0; k < count; ++k) {
      keys[k] |= !(row[k * step] < least);
    }
  }

  at::Tensor mask_;  // [samples, heads, queries, keys]
  bool causal_;
};

}  // namespace millrace::internal
