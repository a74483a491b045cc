#include "millrace/model/optim/clip.h"

#include <ATen/ops/_foreach_norm.h>
#include <ATen/ops/stack.h>
#include <ATen/ops/zeros.h>

#include <array>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/model/device.h"

namespace millrace {
namespace {

template <typename T>
double squares(const T* data, int64_t count) {
  // Several sums at once: one would make every addition wait for the one before.
  constexpr int64_t kLanes = 8;
  std::array<double, kLanes> sums{};
  int64_t i = 0;
  for (; i + kLanes <= count; i += kLanes) {
    for (int64_t lane = 0; lane < kLanes; ++lane) {
      const auto x = static_cast<double>(data[i + lane]);
      sums[static_cast<std::size_t>(lane)] += x * x;
    }
  }
  double total = 0;
  for (; i < count; ++i) {
    const auto x = static_cast<double>(data[i]);
    total += x * x;
  }
  for (const double sum : sums) {
    total += sum;
  }
  return total;
}

}  // namespace

// In windows, because a device without the fused kernel converts each tensor to float64 first.
at::Tensor squared_norm_on_device(at::TensorList parts) {
  std::vector<at::Tensor> windows;
  for (const at::Tensor& part : parts) {
    const at::Tensor flat = part.view({part.numel()});
    for (int64_t begin = 0; begin < flat.numel(); begin += kDeviceWindowElements) {
      windows.push_back(flat.slice(0, begin, begin + kDeviceWindowElements));
    }
  }
  if (windows.empty()) {
    return at::zeros({}, parts.front().options().dtype(at::kDouble));
  }
  const at::Tensor norms = at::stack(at::_foreach_norm(windows, 2, at::kDouble));
  return norms.dot(norms);
}

double squared_norm(at::TensorList parts) {
  if (!parts.empty() && !parts.front().is_cpu()) {
    return squared_norm_on_device(parts).item<double>();
  }
  double total = 0;
  for (const at::Tensor& flat : parts) {
    MILLRACE_CHECK(flat.is_contiguous(), "the gradient norm requires a contiguous buffer");
    total += flat.scalar_type() == at::kDouble ? squares(flat.data_ptr<double>(), flat.numel())
                                               : squares(flat.data_ptr<float>(), flat.numel());
  }
  return total;
}

double clip_factor(double norm, double most) { return norm > most ? most / norm : 1.0; }

}  // namespace millrace
