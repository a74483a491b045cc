// CompiledGraph: a Graph with its operators looked up and the lifetimes of its values known.
//
// run() may be called from several threads, each with values of its own.
#pragma once

#include <string>
#include <vector>

#include "millrace/model/ir/graph.h"
#include "millrace/model/layer.h"

namespace millrace {

// What matrix products on the CPU do with rows of zeros; see zero_rows.h.
enum class ZeroRows { kComputed, kSkipped };

class CompiledGraph {
 public:
  // run() releases each value at its last use, except those in `kept`. `layer` is named in errors.
  // Throws Error(kBadFile) for an unknown operator or a wrong argument.
  explicit CompiledGraph(const Graph& graph, ValueSet kept = {}, std::string layer = "",
                         ZeroRows zero_rows = ZeroRows::kComputed);
  ~CompiledGraph();
  CompiledGraph(const CompiledGraph&) = delete;
  CompiledGraph& operator=(const CompiledGraph&) = delete;

  // `values` has a place for each value, and holds the graph's free_values(). Returns the outputs,
  // undefined for no value. A failing operator of libtorch is Error(kInvalidArgument), since its
  // usual cause is the data, such as an index out of range. Operators create their tensors on the
  // context's device; one that has no kernel there is Error(kUnsupported).
  Tensors run(Tensors& values, SymbolValues symbols, const LayerContext& context = {}) const;

 private:
  struct Step;
  std::size_t run_chain(std::size_t first, Tensors& values, SymbolValues symbols) const;
  std::size_t run_with_epilogue(std::size_t first, std::vector<c10::IValue>& stack, Tensors& values,
                                SymbolValues symbols, const LayerContext& context) const;
  [[noreturn]] void fail(const Step& step, const std::string& reason) const;
  [[noreturn]] void reject_on_device(const Step& step, at::Device device,
                                     const std::string& reason) const;

  std::vector<Step> steps_;
  GraphValues outputs_;
  std::string layer_;
};

}  // namespace millrace
