// What a Loss implements so that training need not wait for its value. Private to `model`.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>

namespace millrace::internal {

struct QueuedLoss {
  at::Tensor sum;  // float64 without dimensions, on the device
  int64_t samples = 0;
};

class DeviceLoss {
 public:
  virtual ~DeviceLoss() = default;
  // Loss::evaluate() with a gradient, for an output on a device.
  virtual QueuedLoss enqueue(const at::Tensor& output, const at::Tensor& target,
                             at::Tensor& gradient) const = 0;
};

}  // namespace millrace::internal
