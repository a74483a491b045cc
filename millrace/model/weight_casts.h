// WeightCasts: the 16-bit copies of a stage's weights on a device. All passes between two updates
// share them, so mixed precision casts a weight once per version.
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

  at::Tensor cast(const at::Tensor& tensor, at::ScalarType dtype);
  void clear() { copies_.clear(); }

 private:
  // Address, sizes, strides and the copy's dtype.
  using Key = std::tuple<const void*, std::vector<int64_t>, std::vector<int64_t>, at::ScalarType>;

  std::function<bool(const at::Tensor&)> is_weight_;
  std::map<Key, at::Tensor> copies_;
};

// tensor.to(dtype). The result may be shared, so it must not be written.
at::Tensor cast_once(const at::Tensor& tensor, at::ScalarType dtype);

}  // namespace millrace
