// The margin loss of Sabour et al., "Dynamic Routing Between Capsules", NeurIPS 2017, section 3.
#include <ATen/ops/arange.h>
#include <ATen/ops/where.h>
#include <fmt/format.h>

#include "millrace/methods/capsnet/torch/capsules.h"
#include "millrace/model/internal/loss_checks.h"
#include "millrace/model/internal/native.h"

namespace millrace {
namespace {

constexpr double kPresentMargin = 0.9;
constexpr double kAbsentMargin = 0.1;
constexpr double kAbsentWeight = 0.5;

// [B, classes], true at each sample's target.
at::Tensor margin_target_mask(const at::Tensor& target, int64_t classes) {
  const at::Tensor unknown = target.masked_select(target.lt(0).logical_or(target.ge(classes)));
  if (unknown.numel() > 0) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("the margin loss expects targets in [0, {}), found {}; the model needs "
                            "as many outputs as the data has classes",
                            classes, unknown[0].item<int64_t>()));
  }
  return target.unsqueeze(1).eq(at::arange(classes, target.options()));
}

class MarginLoss final : public Loss {
 public:
  const char* kind() const override { return "margin"; }

  void check(const TensorSpec& output, const TensorSpec& target) const override {
    if (!internal::is_float(output.dtype) || output.sample_shape.size() != 1 ||
        output.sample_elements() < 1 || target.dtype != at::kLong || !target.sample_shape.empty()) {
      internal::refuse(*this, "an output [classes] of float32 or float64 and a target int64 []",
                       output, target);
    }
  }

  LossSums evaluate(const at::Tensor& output, const at::Tensor& target,
                    at::Tensor* gradient) const override {
    const internal::NativeGuard guard;
    internal::check_batch_of(*this, output, target);
    const at::Tensor present = margin_target_mask(target, output.size(1));
    const at::Tensor violation = at::where(present, output.sub(kPresentMargin).clamp_max(0),
                                           output.sub(kAbsentMargin).clamp_min(0));
    const at::Tensor weighted = at::where(present, violation, violation.mul(kAbsentWeight));
    if (gradient != nullptr) {
      *gradient = weighted.mul(2).contiguous();
    }
    const at::Tensor losses = violation.mul(weighted).to(at::kDouble).sum(1);
    const at::Tensor hits = output.argmax(1).eq(target).logical_and(losses.isfinite());
    return {.loss = losses.sum().item<double>(),
            .correct = hits.sum().item<int64_t>(),
            .samples = output.size(0)};
  }
};

}  // namespace

std::unique_ptr<Loss> margin_loss() { return std::make_unique<MarginLoss>(); }

}  // namespace millrace
