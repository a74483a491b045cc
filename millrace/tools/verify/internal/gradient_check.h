// Checks hand-written backward passes against central finite differences of their forward passes.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/model/model.h"
#include "millrace/tools/verify/verify.h"

namespace millrace::internal {

constexpr int64_t kGradientCheckSamples = 4;

// Checks the input and weight gradients of each layer of a float64 model, and the gradient of its
// loss, near its initial weights and its activations on `batch`. The first wrong gradient becomes
// the first difference of `result`, and the coverage is added. `stages`: the layers of each stage.
void check_gradients(const Model& model, const Batch& batch, uint64_t seed,
                     const std::vector<std::vector<int>>& stages, VerifyResult& result);

}  // namespace millrace::internal
