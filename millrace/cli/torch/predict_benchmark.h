// millrace predict --benchmark: latency and throughput by batch size.
#pragma once

#include <ATen/core/Tensor.h>

#include <functional>
#include <vector>

#include "millrace/cli/common/options.h"
#include "millrace/core/report/output.h"

namespace millrace::cli {

using PredictCall = std::function<void(const std::vector<at::Tensor>&)>;

// Times one call after another, on batches that repeat the samples of `inputs`. The first input
// must have at least one sample along dimension 0.
void benchmark_predict(const PredictCall& predict, const std::vector<at::Tensor>& inputs,
                       const PredictArgs& args, Output& output);

}  // namespace millrace::cli
