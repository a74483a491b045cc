#include "millrace/model/kernel_settings.h"

#include <map>
#include <mutex>
#include <utility>

#include "millrace/core/run_config.h"

namespace millrace {
namespace {

// Returns a tuning that has only this choice of products, and lasts as long as the process.
const KernelTuning& without_schedules(ProductKernel kernel, const ProductClasses& on_library) {
  static std::mutex mutex;
  static std::map<std::pair<ProductKernel, uint64_t>, KernelTuning> known;
  const std::scoped_lock lock(mutex);
  const KernelTuning tuning{.products = kernel, .library_products = on_library};
  return known.try_emplace({kernel, on_library.to_ullong()}, tuning).first->second;
}

}  // namespace

void set_kernel_settings(Model& model, const TrainConfig& config) {
  model.kernels = config.kernels;
}

void set_kernel_settings(Model& model, const Model& from) {
  model.kernels = from.kernels;
  model.product = from.product;
  model.tuning = from.tuning;
}

void set_kernel_settings(LayerContext& context, const Model& model) {
  context.kernels = model.kernels;
  context.product = context.training && model.product ? &model.product : nullptr;
  const KernelTuning& tuning = model.tuning;
  if (context.training) {
    context.tuning = tuning.is_active() ? &tuning : nullptr;
  } else {
    context.tuning =
        tuning.products ? &without_schedules(*tuning.products, tuning.library_products) : nullptr;
  }
}

}  // namespace millrace
