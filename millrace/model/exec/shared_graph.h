// Computes once what all blocks of a model derive from the batch, such as the attention mask and
// the rotary tables. Private to `model`.
//
// Each converted layer has these operators itself, so that only hidden states cross a link.
#pragma once

#include <deque>
#include <map>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/exec/compiled_graph.h"

namespace millrace::internal {

// Returns a constant as the graphs read it, on the context's device.
at::Tensor constant_operand(const LayerContext& context, const GraphConstant& constant);

// Returns input `index` of a layer's `count` as the batch has it on the host. Undefined if it is
// not there. A layer takes the batch last.
at::Tensor host_input(const LayerContext& context, std::size_t index, std::size_t count);

// While one lives, its thread keeps the latest results of shared graphs.
class SharedResults {
 public:
  SharedResults();
  ~SharedResults();
  SharedResults(const SharedResults&) = delete;
  SharedResults& operator=(const SharedResults&) = delete;

  // Returns the tensors on `device`, which is the CPU or else that of this thread's stream. Each is
  // copied once while the thread keeps results. The host waits at most once. Undefined ones stay.
  static Tensors copies(Tensors tensors, at::Device device);

 private:
  friend class SharedGraph;

  struct Entry {
    std::shared_ptr<const std::string> text;
    Tensors operands;
    Tensors results;
  };

  const SharedResults* outer_;
  mutable std::deque<Entry> entries_;
  mutable std::vector<std::pair<at::Tensor, at::Tensor>> copies_;  // each after its original
};

// A graph that reads only a layer's inputs and constants. Immutable.
class SharedGraph {
 public:
  SharedGraph(const Graph& graph, const LayerGraphs& layer, const std::string& name);

  const GraphValues& outputs() const { return outputs_; }
  // It is equal for graphs that differ only in the numbers of their values.
  const std::string& text() const { return *text_; }
  // Returns the results of an equal graph on the same tensors, or else computes them. They must not
  // be written. `values` holds the layer's inputs.
  Tensors results(const LayerContext& context, const Tensors& values) const;
  // Computes them in any case.
  Tensors compute(const LayerContext& context, Tensors values) const;

 private:
  GraphValues outputs_;
  GraphValues operands_;  // the symbols, and then the free values in the order of their first use
  std::map<GraphValue, GraphConstant> constants_;
  std::shared_ptr<const std::string> text_;
  std::unique_ptr<const CompiledGraph> graph_;
};

}  // namespace millrace::internal
