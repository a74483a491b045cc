#include "millrace/model/passes/lowered_layer.h"

#include <fmt/format.h>

#include "millrace/model/ir/arguments.h"
#include "millrace/model/ir/operator_table.h"

namespace millrace::internal {
namespace {

// Walks through graphs in the order in which they run.
struct GraphVerifier {
  std::size_t num_values;
  ValueSet defined{};
  ValueSet unreadable{};

  template <typename Values>
  void give(const Values& values) {
    defined.insert(values.begin(), values.end());
  }

  void check(const char* title, const Graph& graph) {
    for (const GraphNode& node : graph.nodes) {
      try {
        check_node(node);
      } catch (const Error& error) {
        throw Error(ErrorCode::kInternal,
                    fmt::format("in {}, `{}`: {}", title, to_string(node), error.message()));
      }
    }
    check_reads(graph.outputs, fmt::format("{} returns", title));
  }

  void check_node(const GraphNode& node) {
    compile_arguments(node, find_graph_operator(node.op).schema());
    check_reads(reads_of(node), "it reads");
    for (const GraphValue value : node.outputs) {
      if (value.defined() && (value.index >= num_values || !defined.insert(value).second)) {
        throw Error(ErrorCode::kInternal,
                    fmt::format("%{} is defined twice, or is not from new_value()", value.index));
      }
    }
  }

  void check_reads(const GraphValues& values, const std::string& reader) const {
    for (const GraphValue value : values) {
      if (value.defined() && (!defined.contains(value) || unreadable.contains(value))) {
        throw Error(ErrorCode::kInternal,
                    fmt::format("{} %{}, which is {}", reader, value.index,
                                defined.contains(value) ? "a weight" : "not defined there"));
      }
    }
  }
};

// One line of a dump; nothing without values.
template <typename Values>
std::string role_line(const char* role, const Values& values) {
  const GraphArgument list = GraphList(values.begin(), values.end());
  return values.empty() ? "" : fmt::format("{}: {}\n", role, to_string(list));
}

}  // namespace

void verify_graphs(const LoweredLayer& layer) {
  GraphVerifier verifier{layer.num_values, {layer.key}};
  for (const GraphValues* values : {&layer.inputs, &layer.weights, &layer.buffers}) {
    verifier.give(*values);
  }
  for (const auto& constant : layer.constants) {
    verifier.defined.insert(constant.first);
  }
  const GraphVerifier at_start = verifier;
  for (const Graph& mask : layer.batch_masks) {
    GraphVerifier(at_start).check("a batch mask", mask);
    verifier.give(mask.outputs);
  }
  for (const Graph& shared : layer.shared_graphs) {
    GraphVerifier(at_start).check("a shared graph", shared);
    verifier.give(shared.outputs);
  }
  verifier.check("forward", layer.forward);
  verifier.check_reads(layer.buffer_updates, "a buffer is updated to");
  verifier.give(layer.gradients);
  GraphVerifier joined = verifier;
  joined.give(layer.sums);
  joined.check("joined_backward", layer.joined_backward.value_or(Graph()));
  verifier.check("input_gradient", layer.input_gradient);
  verifier.give(layer.sums);
  verifier.unreadable.insert(layer.weights.begin(), layer.weights.end());
  GraphVerifier(verifier).check("joined_weight_gradient",
                                layer.joined_weight_gradient.value_or(Graph()));
  verifier.check("weight_gradient", layer.weight_gradient);
}

std::string dump_graphs(const LoweredLayer& layer) {
  std::string graphs;
  ValueSet constants;  // a converted layer has all of the model's, and reads few
  const auto add = [&](const char* title, const Graph& graph) {
    graphs += fmt::format("{}:\n{}", title, to_string(graph));
    constants.merge(free_values(graph));
  };
  for (const Graph& mask : layer.batch_masks) {
    add("batch mask", mask);
  }
  for (const Graph& shared : layer.shared_graphs) {
    add("shared", shared);
  }
  add("forward", layer.forward);
  add("input_gradient", layer.input_gradient);
  add("weight_gradient", layer.joined_weight_gradient.value_or(layer.weight_gradient));
  if (layer.joined_backward) {
    add("joined_backward", *layer.joined_backward);
  }
  std::erase_if(constants, [&layer](GraphValue value) { return !layer.constants.contains(value); });
  return role_line("inputs", layer.inputs) + role_line("weights", layer.weights) +
         role_line("constants", constants) + role_line("buffers", layer.buffers) +
         role_line("buffer_updates", layer.buffer_updates) +
         role_line("gradients", layer.gradients) + role_line("sums", layer.sums) +
         role_line("image_gradients", layer.image_gradients) +
         (layer.depends_on_strides ? "depends_on_strides\n" : "") + graphs;
}

}  // namespace millrace::internal
