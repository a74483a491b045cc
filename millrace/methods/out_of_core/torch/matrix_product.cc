// Runs the matrix products of a pass in tiles if its context has out-of-core settings.
#include "millrace/methods/out_of_core/emulated_devices.h"
#include "millrace/methods/out_of_core/tiled_matmul.h"
#include "millrace/model/kernel_settings.h"

namespace millrace {
namespace {

bool runs_out_of_core(const LayerContext& context) { return context.out_of_core != nullptr; }

void multiply_out_of_core(const LayerContext& context, const kernels::Matmul& product) {
  const OutOfCoreConfig& config = *context.out_of_core;
  kernels::tiled_matmul(product, config, kernels::emulated_devices(config));
}

}  // namespace

extern const MatrixProductHook kOutOfCoreProduct = {.applies = runs_out_of_core,
                                                    .multiply = multiply_out_of_core};

}  // namespace millrace
