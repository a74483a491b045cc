// A diffusion model trains on noised images.
#include <utility>

#include "millrace/methods/diffusion/torch/diffusion.h"
#include "millrace/methods/diffusion/torch/noised_images.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace {
namespace {

void noise_workload(Workload& workload, const RunConfig& config) {
  if (diffusion_of(workload.model) != nullptr) {
    workload.data =
        with_noise(std::move(workload.data), *diffusion_of(workload.model), config.train.seed);
  }
}

}  // namespace

extern const PreparationHooks diffusion_preparation = {.adjust_data = noise_workload};

}  // namespace millrace
