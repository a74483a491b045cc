#include "millrace/tools/verify/comparison.h"

#include <ATen/ops/equal.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <map>

namespace millrace::internal {

double relative_difference(const at::Tensor& a, const at::Tensor& b) {
  if (a.numel() == 0 || at::equal(a, b)) {
    return 0;
  }
  const double difference = a.sub(b).abs().max().item<double>();
  const double scale = b.abs().max().item<double>();
  const double relative = scale > 0 ? difference / scale : difference;
  return std::isfinite(relative) ? relative : std::numeric_limits<double>::infinity();
}

double relative_difference(double a, double b) {
  if (a == b) {
    return 0;
  }
  const double relative = b != 0 ? std::abs(a - b) / std::abs(b) : std::abs(a - b);
  return std::isfinite(relative) ? relative : std::numeric_limits<double>::infinity();
}

void Comparison::note(int64_t step, int stage, const std::string& layer, const std::string& what,
                      double relative) {
  ++result_.compared;
  result_.max_relative_difference = std::max(result_.max_relative_difference, relative);
  std::optional<Difference>& first = result_.first_difference;
  if (relative > tolerance_ && (!first || step < first->step)) {
    first = Difference{step, stage, layer, what, relative};
  }
}

void Comparison::flat(int64_t step, int stage, const std::vector<ParameterSlot>& slots,
                      const std::string& before, const std::string& behind, const at::Tensor& run,
                      const at::Tensor& oracle) {
  for (const ParameterSlot& slot : slots) {
    std::string what = before;
    what += slot.parameter;
    what += behind;
    tensor(step, stage, slot.layer, what, run.narrow(0, slot.offset, slot.elements),
           oracle.narrow(0, slot.offset, slot.elements));
  }
}

void Comparison::by_layer(int64_t step, int stage, const std::vector<ParameterSlot>& slots,
                          const std::string& before, const std::string& behind,
                          const at::Tensor& run, const at::Tensor& oracle, const at::Tensor& scale,
                          const at::Tensor& allowance) {
  const auto largest = [](const at::Tensor& flat, const ParameterSlot& slot) {
    return slot.elements == 0
               ? 0.0
               : flat.narrow(0, slot.offset, slot.elements).abs().max().item<double>();
  };
  std::map<std::string, double> scales;
  for (const ParameterSlot& slot : slots) {
    scales[slot.layer] = std::max(scales[slot.layer], largest(scale, slot));
  }
  at::Tensor excess = run.to(at::kDouble).sub(oracle).abs_();
  if (allowance.defined()) {
    excess.sub_(allowance).clamp_min_(0);
  }
  for (const ParameterSlot& slot : slots) {
    const double divisor = scales[slot.layer];
    const double relative = largest(excess, slot) / (divisor > 0 ? divisor : 1);
    std::string what = before;
    what += slot.parameter;
    what += behind;
    note(step, stage, slot.layer, what,
         std::isfinite(relative) ? relative : std::numeric_limits<double>::infinity());
  }
}

}  // namespace millrace::internal
