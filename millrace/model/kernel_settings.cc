#include "millrace/model/kernel_settings.h"

#include <initializer_list>
#include <map>
#include <mutex>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/core/run_config.h"

namespace millrace {

#define MATRIX_PRODUCT(symbol) extern const MatrixProductHook symbol;
#include "millrace/methods/registered.def"
#undef MATRIX_PRODUCT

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
  model.out_of_core = config.out_of_core;
}

void set_kernel_settings(Model& model, const Model& from) {
  model.kernels = from.kernels;
  model.out_of_core = from.out_of_core;
  model.tuning = from.tuning;
}

void set_kernel_settings(LayerContext& context, const Model& model) {
  context.kernels = model.kernels;
  context.out_of_core = context.training && model.out_of_core ? &*model.out_of_core : nullptr;
  const KernelTuning& tuning = model.tuning;
  if (context.training) {
    context.tuning = tuning.is_active() ? &tuning : nullptr;
  } else {
    context.tuning =
        tuning.products ? &without_schedules(*tuning.products, tuning.library_products) : nullptr;
  }
}

const MatrixProductHook* find_matrix_product_hook(const LayerContext& context) {
  const std::initializer_list<const MatrixProductHook*> hooks = {
#define MATRIX_PRODUCT(symbol) &symbol,
#include "millrace/methods/registered.def"
#undef MATRIX_PRODUCT
  };
  for (const MatrixProductHook* hook : hooks) {
    if (hook->applies(context)) {
      return hook;
    }
  }
  if (context.out_of_core != nullptr) {
    throw Error(ErrorCode::kUnsupported,
                "this build of Millrace lacks the method out_of_core; remove the setting")
        .at_key("train.out_of_core");
  }
  return nullptr;
}

}  // namespace millrace
