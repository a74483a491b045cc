// Small converted layers on which the graph passes are tested on against off.
#pragma once

#include <string>
#include <vector>

#include "millrace/model/ir/graph.h"
#include "millrace/model/layer.h"

namespace millrace::testing {

struct PassCase {
  std::string name;
  bool runs_on_device = true;
  LayerGraphs graphs{};
  Tensors inputs{};  // without the symbols
  Tensors weights{};
  Tensors buffers{};
};

// Every optional pass must change at least one of them.
std::vector<PassCase> pass_cases();

}  // namespace millrace::testing
