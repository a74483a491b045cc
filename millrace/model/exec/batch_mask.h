// Recognizes attention masks that are causal or hide nothing, since flash attention takes no
// others. Private to `model`.
//
// A traced model cannot look at its batch, so Transformers always builds a full mask. If the
// inputs behind such a mask are all ones, as a padding mask without padding is, it depends only on
// the sizes. The host then computes it once per size and thread, to see which kind it is.
#pragma once

#include <map>
#include <memory>
#include <string>
#include <vector>

#include "millrace/model/exec/compiled_graph.h"

namespace millrace::internal {

// While one lives, the layers that its thread runs compute equal masks only once.
class SharedMasks {
 public:
  SharedMasks();
  ~SharedMasks();
  SharedMasks(const SharedMasks&) = delete;
  SharedMasks& operator=(const SharedMasks&) = delete;

 private:
  friend class BatchMask;

  struct Entry {
    Tensors inputs;  // keeps the addresses in the key from being reused
    at::Tensor mask;
  };

  const SharedMasks* outer_;
  mutable std::map<std::string, Entry> entries_;
};

// An attention mask that depends only on a layer's inputs. Immutable.
class BatchMask {
 public:
  // `graph` returns the mask.
  BatchMask(const Graph& graph, const LayerGraphs& layer, const std::string& name);

  GraphValue value() const { return value_; }
  // The mask on the device, or one of the mask tags. `values` holds the layer's inputs.
  at::Tensor compute(const LayerContext& context, Tensors values) const;

 private:
  // Returns null for a mask that has no tag.
  const at::Tensor* find_tag(const Tensors& host_batch, std::size_t num_values,
                             SymbolValues symbols) const;
  std::string computation_key(SymbolValues symbols) const;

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
