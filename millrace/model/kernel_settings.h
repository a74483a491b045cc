// A model's kernel settings are the fields that choose its CPU kernels. They pass from the
// configuration to the Model, and from there to each LayerContext, only through these functions.
#pragma once

#include "millrace/model/model.h"

namespace millrace {

struct TrainConfig;

// Leaves the tuned schedules, which come from the plan.
void set_kernel_settings(Model& model, const TrainConfig& config);
void set_kernel_settings(Model& model, const Model& from);
// Outside training, neither tuned schedules nor `product` apply. `model` must outlive
// `context`.
void set_kernel_settings(LayerContext& context, const Model& model);

}  // namespace millrace
