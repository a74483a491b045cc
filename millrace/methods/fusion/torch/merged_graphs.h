// The operator graphs of several layers as those of one.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/model/exec/graph_layer.h"

namespace millrace {

// Tensors are numbered: the merged layer's inputs, then the members' outputs in order.
struct MergedMember {
  LayerDefinition definition{};
  std::vector<std::size_t> inputs{};
  std::vector<std::size_t> outputs{};
  std::vector<std::size_t> weights{};  // indices of the merged layer's
};

struct GraphMerge {
  std::vector<MergedMember> members{};  // the last one's outputs are the merged layer's
  std::size_t num_inputs = 0;
  std::size_t num_weights = 0;
  int64_t wavefront_steps = 0;  // 0: LSTM layers stay as they are
};

LayerGraphs merged_graphs(const GraphMerge& merge);

}  // namespace millrace
