// Applies [train.fusion] to a run's model.
#include <algorithm>

#include "millrace/methods/fusion/torch/fuse_layers.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/kernels/kernel.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace {
namespace {

bool can_run_wavefront(const Model& model, const TrainConfig& train) {
  const auto is_other_float = [](const auto& named) {
    return at::isFloatingType(named.second.dtype) && named.second.dtype != at::kFloat;
  };
  return train.device == "cpu" && train.precision == Precision::kFull &&
         train.kernels != CpuKernels::kLibtorch && kernels::has_wide_vectors() &&
         model.dtype() == at::kFloat &&
         (model.converted == nullptr ||
          std::ranges::none_of(model.converted->tensors, is_other_float));
}

void fuse_configured_layers(Model& model, const RunConfig& config) {
  FusionConfig fusion = fusion_config(config.train);
  if (fusion.layers.empty()) {
    return;
  }
  if (!can_run_wavefront(model, config.train)) {
    fusion.wavefront_steps = 0;
  }
  fuse_layers(model, fusion);
  if (model.converted == nullptr) {
    return;
  }
  model.converted->rewrites.emplace_back([fusion](Model& later) { fuse_layers(later, fusion); });
  for (const auto& other : {model.converted->evaluation, model.converted->prediction}) {
    if (other != nullptr) {
      fuse_layers(*other, fusion);
    }
  }
}

}  // namespace

extern const PreparationHooks layer_fusion_preparation = {.adjust_model = fuse_configured_layers};

}  // namespace millrace
