// A converted model that returns its outputs to a caller, who computes the loss (call/runner.h).
#pragma once

#include <cstddef>
#include <vector>

#include "millrace/model/model.h"

namespace millrace {

// As converted_model(). Each layer's input-gradient graph has a further output for each of the
// model's inputs that `differentiated` lists. No model folder holds such a manifest.
Model called_model(const Document& manifest, const StateDict& tensors,
                   const std::vector<std::size_t>& differentiated);

}  // namespace millrace
