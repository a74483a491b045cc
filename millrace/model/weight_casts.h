// WeightCasts: the 16-bit copies of a rank's weights. Its microbatches share them, so mixed
// precision casts a weight once per version, and a call under autocast once per phase.
//
// Used from the rank's thread only.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <functional>
#include <map>
#include <tuple>
#include <utility>
#include <vector>

namespace millrace {

class WeightCasts {
 public:
  // While it lives, cast_once() on this thread uses `casts`.
  class Scope {
   public:
    explicit Scope(WeightCasts& casts);
    ~Scope();
    Scope(const Scope&) = delete;
    Scope& operator=(const Scope&) = delete;

   private:
    WeightCasts* outer_;
  };

  // `is_weight`: whether a tensor's memory is neither written nor freed before the next clear().
  explicit WeightCasts(std::function<bool(const at::Tensor&)> is_weight)
      : is_weight_(std::move(is_weight)) {}

  // Undefined if the tensor is no weight.
  at::Tensor cast(const at::Tensor& tensor, at::ScalarType dtype);
  void clear() { copies_.clear(); }

 private:
  // Address, sizes, strides and the copy's dtype.
  using Key = std::tuple<const void*, std::vector<int64_t>, std::vector<int64_t>, at::ScalarType>;

  std::function<bool(const at::Tensor&)> is_weight_;
  std::map<Key, at::Tensor> copies_;
};

// The copy in this thread's WeightCasts, which must not be written. Undefined if there is no Scope
// or the tensor is no weight.
at::Tensor shared_weight_cast(const at::Tensor& tensor, at::ScalarType dtype);

// That copy, or else tensor.to(dtype).
at::Tensor cast_once(const at::Tensor& tensor, at::ScalarType dtype);

}  // namespace millrace
