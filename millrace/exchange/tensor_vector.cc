#include "millrace/exchange/tensor_vector.h"

#include <ATen/ops/add.h>

#include <utility>

namespace millrace {
namespace {

// Each product is an operator of its own, since a fused multiply-add would round only once.
class TensorArithmetic final : public DeviceArithmetic {
 public:
  void fill(Vector& to, double value) const override { elements(to).fill_(value); }

  void copy_scaled(Vector& to, double factor, const Vector& from, Range range) const override {
    elements(to, range).copy_(scaled(factor, elements(from, range)));
  }

  void combine(Vector& to, double a, const Vector& x, double b, const Vector& y) const override {
    at::Tensor result = elements(to);
    at::add_out(result, scaled(a, elements(x).to(result.device())),
                scaled(b, elements(y).to(result.device())));
  }

  void move_towards(Vector& to, const Vector& goal, double share) const override {
    const at::Tensor result = elements(to);
    result.sub_(result.sub(elements(goal).to(result.device())).mul_(share));
  }

  void move_to_host(Vector& own) const override {
    TensorVector& vector = TensorVector::of(own);
    vector.hold(vector.tensor.cpu());
  }

 private:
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
