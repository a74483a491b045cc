#include "millrace/methods/eigenpro/torch/one_hot_loss.h"

#include <ATen/ops/one_hot.h>

#include <cmath>

#include "millrace/model/internal/loss_checks.h"

namespace millrace::internal {
namespace {

class OneHotSquaredError final : public Loss {
 public:
  const char* kind() const override { return "one_hot_squared_error"; }

  void check(const TensorSpec& output, const TensorSpec& target) const override {
    if (!is_float(output.dtype) || output.sample_shape.size() != 1 || target.dtype != at::kLong ||
        !target.sample_shape.empty()) {
      refuse(*this, "an output [classes] of float32 or float64 and a target int64 []", output,
             target);
    }
  }

  LossSums evaluate(const at::Tensor& output, const at::Tensor& target,
                    at::Tensor* gradient) const override {
    check_batch_of(*this, output, target);
    const at::Tensor difference = output.sub(at::one_hot(target, output.size(1)));
    if (gradient != nullptr) {
      *gradient = difference;
    }
    const double loss = 0.5 * difference.to(at::kDouble).square().sum().item<double>();
    const auto correct = output.argmax(1).eq(target).sum().item<int64_t>();
    return {.loss = loss, .correct = std::isnan(loss) ? 0 : correct, .samples = output.size(0)};
  }
};

}  // namespace

std::unique_ptr<Loss> one_hot_squared_error() { return std::make_unique<OneHotSquaredError>(); }

}  // namespace millrace::internal
