// Recognizes causal attention masks, which flash attention takes only as a flag. Private to
// `model`.
//
// A traced model cannot look at its batch, so Transformers always builds a full mask. If the
// inputs behind such a mask are all ones, as a padding mask without padding is, it depends only on
// the sizes. The host then computes it once per size and thread, to see whether it is causal.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "millrace/model/exec/compiled_graph.h"

namespace millrace::internal {

// An attention mask that depends only on a layer's inputs. Immutable.
class BatchMask {
 public:
  // `graph` returns the mask.
  BatchMask(const Graph& graph, const LayerGraphs& layer, const std::string& name);

  GraphValue value() const { return value_; }
  // The mask on the device, or causal_mask_tag(). `values` holds the layer's inputs.
  at::Tensor compute(const LayerContext& context, Tensors values) const;

 private:
  bool is_causal(const Tensors& host_batch, std::size_t num_values, SymbolValues symbols) const;

  GraphValue value_;
  GraphValue symbols_;
  GraphValues inputs_;  // of the layer
  ValueSet reads_;
  std::unique_ptr<const CompiledGraph> graph_;
  // Together they identify the computation, which a model's blocks have in common.
  std::string text_;
  std::vector<SizeExpression> sizes_;
};

}  // namespace millrace::internal
