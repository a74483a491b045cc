// TensorVector: a rule's vector and the tensor behind it, on the host or on a device.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>

#include "millrace/planning/rule/port.h"

namespace millrace {

struct TensorVector final : Vector {
  // Elements behind a vector's own that hold a message's numbers, in float32 and float64 alike.
  static constexpr int64_t kTail = 8;
  static_assert(sizeof(Numbers) <= kTail * sizeof(float));

  // Of a vector that a TensorPort gave out.
  static TensorVector& of(Vector& vector) { return static_cast<TensorVector&>(vector); }
  static const TensorVector& of(const Vector& vector) {
    return static_cast<const TensorVector&>(vector);
  }

  // Sets all but `is_double` and `has_tail` from a flat tensor; undefined: no data.
  void hold(at::Tensor flat);
  at::Tensor elements() const { return has_tail ? tensor.narrow(0, 0, size) : tensor; }

  at::Tensor tensor;
  bool has_tail = false;  // the rule's own vectors have
};

}  // namespace millrace
