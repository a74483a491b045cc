// The constants that a converted layer reads: frozen weights, and tables such as rotary angles.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <set>
#include <string>
#include <vector>

#include "millrace/model/model.h"

namespace millrace {

struct FrozenTensor {
  at::Tensor stored;
  int64_t bytes = 0;      // as it is stored or, if it is quantized, of its codes
  bool is_table = false;  // the layer only looks up rows of it, as an embedding does
};

// Each tensor once. Empty for a layer that was not converted from PyTorch.
std::vector<FrozenTensor> frozen_tensors(const Layer& layer);

// Returns the names of the constants that are the codes of quantized weights.
std::set<std::string> encoded_tensors(const Model& model);

// The bytes of a converted model's constants that are in host memory which no file backs.
int64_t anonymous_frozen_bytes(const Model& model);

}  // namespace millrace
