// A model's kernel settings are the fields that choose its CPU kernels. They pass from the
// configuration to the Model, and from there to each LayerContext, only through these functions.
#pragma once

#include "millrace/model/model.h"

namespace millrace {

struct TrainConfig;
namespace kernels {
struct Matmul;
}

// Leaves the tuned schedules, which come from the plan.
void set_kernel_settings(Model& model, const TrainConfig& config);
void set_kernel_settings(Model& model, const Model& from);
// Outside training, neither tuned schedules nor `out_of_core` apply. `model` must outlive
// `context`.
void set_kernel_settings(LayerContext& context, const Model& model);

// Replaces Millrace's and libtorch's kernels in all unbatched float32 matrix products of a pass. A
// method registers one as MATRIX_PRODUCT(symbol). Several threads may call it at once.
struct MatrixProductHook {
  bool (*applies)(const LayerContext& context);
  void (*multiply)(const LayerContext& context, const kernels::Matmul& product);
};

// The first that applies, or null. Throws Error(kUnsupported) if the settings ask for one that is
// not in this build.
const MatrixProductHook* find_matrix_product_hook(const LayerContext& context);

}  // namespace millrace
