// Mixed precision: Micikevicius et al., "Mixed Precision Training", ICLR 2018, section 3.
#pragma once

#include <algorithm>
#include <cstdint>
#include <string>

namespace millrace {

// What matrix multiplications and convolutions compute in. kFull: the dtype of the weights.
enum class Precision { kFull, kBf16, kFp16 };

inline std::string to_string(Precision precision) {
  return precision == Precision::kFull ? "full" : precision == Precision::kBf16 ? "bf16" : "fp16";
}

// Under fp16 the backward pass starts from the mean loss times `scale`, so that small gradients do
// not round to zero.
struct LossScale {
  static constexpr double kLeast = 1;
  static constexpr double kMost = 0x1p40;

  double scale = 1;
  int64_t finite_steps = 0;  // since the scale last changed

  // After an update: halves on an overflow, and doubles after `growth_steps` without one.
  void update(bool is_finite, int64_t growth_steps) {
    finite_steps = is_finite ? std::min(finite_steps, growth_steps) + 1 : 0;
    if (!is_finite || finite_steps >= growth_steps) {
      scale = std::clamp(is_finite ? 2 * scale : scale / 2, kLeast, kMost);
      finite_steps = 0;
    }
  }
  bool operator==(const LossScale&) const = default;
};

}  // namespace millrace
