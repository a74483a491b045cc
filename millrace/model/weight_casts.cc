#include "millrace/model/weight_casts.h"

namespace millrace {
namespace {

thread_local WeightCasts* current_weight_casts = nullptr;

}  // namespace

WeightCasts::Scope::Scope(WeightCasts& casts)
    : outer_(std::exchange(current_weight_casts, &casts)) {}

WeightCasts::Scope::~Scope() { current_weight_casts = outer_; }

at::Tensor WeightCasts::cast(const at::Tensor& tensor, at::ScalarType dtype) {
  if (tensor.scalar_type() == dtype || !is_weight_(tensor)) {
    return {};
  }
  at::Tensor& copy =
      copies_[Key(tensor.const_data_ptr(), tensor.sizes().vec(), tensor.strides().vec(), dtype)];
  if (!copy.defined()) {
    copy = tensor.to(dtype);
  }
  return copy;
}

at::Tensor shared_weight_cast(const at::Tensor& tensor, at::ScalarType dtype) {
  return current_weight_casts == nullptr ? at::Tensor() : current_weight_casts->cast(tensor, dtype);
}

at::Tensor cast_once(const at::Tensor& tensor, at::ScalarType dtype) {
  const at::Tensor shared = shared_weight_cast(tensor, dtype);
  return shared.defined() ? shared : tensor.to(dtype);
}

}  // namespace millrace
