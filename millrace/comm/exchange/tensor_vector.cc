#include "millrace/comm/exchange/tensor_vector.h"

#include <ATen/ops/add.h>

#include <algorithm>
#include <utility>
#include <vector>

#include "millrace/core/device_window.h"

namespace millrace {
namespace {

// Each product is an operator of its own, since a fused multiply-add would round only once.
class TensorArithmetic final : public DeviceArithmetic {
 public:
  void fill(Vector& to, double value) const override { elements(to).fill_(value); }

  void copy_scaled(Vector& to, double factor, const Vector& from, Range range) const override {
    for (const Range window : windows(range)) {
      elements(to, window).copy_(scaled(factor, elements(from, window)));
    }
  }

  void combine(Vector& to, double a, const Vector& x, double b, const Vector& y) const override {
    for (const Range window : windows({0, to.size})) {
      at::Tensor result = elements(to, window);
      at::add_out(result, scaled(a, elements(x, window).to(result.device())),
                  scaled(b, elements(y, window).to(result.device())));
    }
  }

  void move_towards(Vector& to, const Vector& goal, double share) const override {
    for (const Range window : windows({0, to.size})) {
      const at::Tensor result = elements(to, window);
      result.sub_(result.sub(elements(goal, window).to(result.device())).mul_(share));
    }
  }

  void move_to_host(Vector& own) const override {
    TensorVector& vector = TensorVector::of(own);
    vector.hold(vector.tensor.cpu());
  }

 private:
  static std::vector<Range> windows(Range range) {
    std::vector<Range> all;
    for (int64_t begin = range.begin; begin < range.end; begin += kDeviceWindowElements) {
      all.push_back({begin, std::min(range.end, begin + kDeviceWindowElements)});
    }
    return all;
  }
  static at::Tensor elements(const Vector& vector) { return TensorVector::of(vector).elements(); }
  static at::Tensor elements(const Vector& vector, Range range) {
    return elements(vector).narrow(0, range.begin, range.size());
  }
  static at::Tensor scaled(double factor, const at::Tensor& tensor) {
    return factor == 1 ? tensor : tensor.mul(factor);
  }
};

}  // namespace

void TensorVector::hold(at::Tensor flat) {
  static const TensorArithmetic arithmetic{};
  tensor = std::move(flat);
  data = tensor.defined() ? tensor.data_ptr() : nullptr;
  size = tensor.defined() ? tensor.numel() - (has_tail ? kTail : 0) : 0;
  device = tensor.defined() && !tensor.is_cpu() ? &arithmetic : nullptr;
}

}  // namespace millrace
