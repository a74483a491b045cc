// Recognizes attention masks that are causal or hide nothing, since flash attention takes no
// others. Private to `model`.
//
// A traced model cannot look at its batch, so Transformers always builds a full mask. If the
// inputs behind such a mask are all ones, as a padding mask without padding is, it depends only on
// the sizes. The host then computes it once per size and thread, to see which kind it is.
#pragma once

#include <string>
#include <vector>

#include "millrace/model/exec/shared_graph.h"

namespace millrace::internal {

// An attention mask that depends only on a layer's inputs. Immutable.
class BatchMask {
 public:
  // `graph` returns the mask. In the layer's inputs, `num_row_inputs` others follow the batch.
  BatchMask(const Graph& graph, const LayerGraphs& layer, std::size_t num_row_inputs,
            const std::string& name);

  GraphValue value() const { return graph_.outputs().front(); }
  // The mask on the device, or one of the mask tags. `values` holds the layer's inputs.
  at::Tensor compute(const LayerContext& context, const Tensors& values) const;

 private:
  // Returns null for a mask that has no tag.
  const at::Tensor* find_tag(const LayerContext& context, const Tensors& layer_values) const;

  GraphValue symbols_;
  GraphValues inputs_;  // of the layer, up to the batch
  ValueSet reads_;
  SharedGraph graph_;
  std::vector<SizeExpression> sizes_;  // that the graph evaluates
};

}  // namespace millrace::internal
