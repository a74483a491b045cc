#include "millrace/methods/fusion/torch/wavefront_graphs.h"

#include <algorithm>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/methods/fusion/torch/wavefront_operators.h"
#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/use_def.h"
#include "millrace/model/layers/builtin_layer.h"

namespace millrace {
namespace wavefront {
namespace {

GraphValue swap_leading(const GraphBuilder& op, GraphValue sequence) {
  return op("aten::transpose.int", {sequence, 0, 1});
}

// The values of one LSTM layer, and the nodes of its three passes.
struct LstmNodes {
  int64_t steps = 1;
  GraphValue weight_input{};
  GraphValue weight_hidden{};
  GraphValue initial_state{};
  GraphValue initial_cell{};
  GraphValues results{};  // of forward()

  void forward(const GraphBuilder& op, GraphValue input, GraphValue bias) {
    const GraphList operands = {GraphValue(), weight_input,  weight_hidden,
                                initial_cell, initial_state, bias};
    results = op.call(kForward, {input, operands, steps}, kNumResults);
  }

  // `given` are the gradients of the states, the final state and the final cell.
  GraphValues backward(const GraphBuilder& op, const GraphValues& given) const {
    const GraphList operands = {GraphValue(),    weight_input,    weight_hidden, initial_cell,
                                results[kGates], results[kCells], given.at(1),   given.at(2)};
    return op.call(kBackward, {given.at(0), operands, steps}, kNumResults);
  }

  // Of both matrices and the bias.
  GraphValues weight_gradients(const GraphBuilder& op, GraphValue dgates) const {
    const auto rows = [&op](GraphValue x) { return op("aten::flatten.using_ints", {x, 0, 1}); };
    const auto product = [&](GraphValue gradient, GraphValue input) {
      return op("aten::mm", {op("aten::t", {rows(gradient)}), rows(input)});
    };
    const GraphValue earlier = op("aten::slice.Tensor", {results[kStates], 0, 0, -1});
    return {product(dgates, results[kMaskedInput]),
            initial_state.defined()
                ? product(dgates, op("aten::cat", {GraphList{initial_state, earlier}, 0}))
                : product(op("aten::slice.Tensor", {dgates, 0, 1}), earlier),
            op("aten::sum.dim_IntList", {rows(dgates), GraphList{0}})};
  }
};

LayerGraphs builtin_lstm_graphs(int64_t steps) {
  internal::LayerBuilder g(3);
  LstmNodes nodes{steps, g.weight(0), g.weight(1)};
  nodes.forward(g.forward, swap_leading(g.forward, g.input), g.weight(2));
  const GraphValue y =
      g.forward("aten::contiguous", {swap_leading(g.forward, nodes.results[kStates])});
  const GraphValues d = nodes.backward(
      g.backward, {swap_leading(g.backward, g.gradient), GraphValue(), GraphValue()});
  const GraphValue dx =
      g.backward("aten::contiguous", {swap_leading(g.backward, d[kInputGradient])});
  return g.finish(y, dx, nodes.weight_gradients(g.backward_weight, d[kGateGradient]));
}

// The input, two states and weights of millrace::rnn or its backward. Empty for any other node, and
// for an LSTM that the kernel cannot run.
GraphValues converted_lstm_operands(const GraphNode& node, const char* op) {
  const auto* mode = node.op == op ? node.arguments[0].as<c10::IValue>() : nullptr;
  if (mode == nullptr || !mode->isString() || mode->toStringRef() != "lstm" ||
      !internal::equals_integer(node.arguments[5], 0)) {
    return {};
  }
  const std::size_t num_weights = internal::equals_integer(node.arguments[4], 1) ? 4 : 2;
  GraphValues operands;
  for (std::size_t a = 1; a <= 3; ++a) {
    const GraphValues values = internal::values_in(node.arguments[a]);
    operands.insert(operands.end(), values.begin(), values.end());
  }
  return operands.size() == 3 + num_weights ? operands : GraphValues();
}

void define_as(Graph& graph, const GraphValues& outputs, const GraphValues& values) {
  for (std::size_t k = 0; k < outputs.size(); ++k) {
    graph.nodes.push_back(make_node("aten::alias", {values.at(k)}, {outputs[k]}));
  }
}

// A backward node whose forward node is not found stays, and repeats the forward pass as before.
void rewrite_converted_lstms(LayerGraphs& layer, int64_t steps) {
  std::map<GraphValues, LstmNodes> rewritten;  // by operands
  const GraphBuilder forward(layer, layer.forward);
  for (GraphNode& node : std::exchange(layer.forward.nodes, {})) {
    const GraphValues v = converted_lstm_operands(node, "millrace::rnn");
    if (v.empty()) {
      layer.forward.nodes.push_back(std::move(node));
      continue;
    }
    LstmNodes nodes{steps, v[3], v[4], v[1], v[2]};
    nodes.forward(forward, v[0],
                  v.size() > 5 ? forward("aten::add.Tensor", {v[5], v[6]}) : GraphValue());
    const auto last_step = [&](std::size_t result) {
      return forward("aten::clone",
                     {forward("aten::slice.Tensor", {nodes.results[result], 0, -1})});
    };
    define_as(layer.forward, node.outputs,
              {nodes.results[kStates], last_step(kStates), last_step(kCells)});
    rewritten.emplace(v, nodes);
  }
  const GraphBuilder backward(layer, layer.input_gradient);
  for (GraphNode& node : std::exchange(layer.input_gradient.nodes, {})) {
    const auto found = rewritten.find(converted_lstm_operands(node, "millrace::rnn_backward"));
    if (found == rewritten.end()) {
      layer.input_gradient.nodes.push_back(std::move(node));
      continue;
    }
    const GraphValues d = found->second.backward(backward, internal::values_in(node.arguments[6]));
    const GraphValues dw = found->second.weight_gradients(backward, d[kGateGradient]);
    define_as(layer.input_gradient, node.outputs,
              {d[kInputGradient], d[kInitialStateGradient], d[kInitialCellGradient], dw[0], dw[1],
               dw[2], dw[2]});
  }
}

// How a stack gets its signal from an earlier one.
struct StackLink {
  const GraphNode* earlier = nullptr;
  const GraphNode* masking = nullptr;  // builtin dropout, a product, or null
};

std::optional<StackLink> find_stack_link(LayerGraphs& layer, const Graph& graph,
                                         const GraphNode& stack) {
  const internal::UseDefIndex index(layer);
  const GraphNode* masking = nullptr;
  bool batch_first = false;
  const GraphNode* reader = &stack;
  while (const GraphNode* node = index.producer(reader->arguments[0], &graph)) {
    if (node->op == stack.op) {
      const GraphValue signal = node->outputs[node->outputs.size() - kNumResults];
      if (batch_first || internal::value_at(*reader, 0) != signal) {
        break;
      }
      return StackLink{node, masking};
    }
    const bool masks = batch_first ? node->op == "millrace::dropout"
                                   : node->op == "aten::mul.Tensor" &&
                                         node->arguments[1].as<GraphValue>() != nullptr;
    if (masks && masking == nullptr) {
      masking = node;
    } else if (node->op == "aten::transpose.int" &&
               internal::equals_integer(node->arguments[1], 0) &&
               internal::equals_integer(node->arguments[2], 1)) {
      batch_first = !batch_first;
    } else if (node->op != "aten::contiguous" && node->op != "aten::alias") {
      break;
    }
    reader = node;
  }
  return std::nullopt;
}

// Builtin dropout has no mask, so it is applied to ones.
GraphValue link_mask(const GraphBuilder& op, const StackLink& link, const GraphNode& stack) {
  if (link.masking == nullptr) {
    return {};
  }
  if (link.masking->op == "aten::mul.Tensor") {
    return internal::value_at(*link.masking, 1);
  }
  const GraphValue signal = internal::value_at(*link.earlier, 0);
  const GraphValue weight =
      *internal::list_at(stack, 1)[stack.op == kForward ? kWeightInput : kWeightHidden]
           .as<GraphValue>();
  GraphList arguments = link.masking->arguments;
  arguments[0] =
      op("aten::new_ones",
         {signal, GraphList{size_of(signal, 1), size_of(signal, 0), size_of(weight, 1)}});
  return swap_leading(op, op("millrace::dropout", std::move(arguments)));
}

// The nodes with `stack` joined to an earlier stack, whose readers move behind it. Nothing if there
// is none, or if an operand needs its results.
std::optional<Graph> with_joined_stack(LayerGraphs& layer, const Graph& graph,
                                       const GraphNode& stack) {
  const std::optional<StackLink> link = find_stack_link(layer, graph, stack);
  if (!link) {
    return std::nullopt;
  }
  GraphNode joined = *link->earlier;
  ValueSet delayed(joined.outputs.begin(), joined.outputs.end());
  const auto waits = [&delayed](const GraphNode& node) {
    return std::ranges::any_of(reads_of(node),
                               [&delayed](GraphValue value) { return delayed.contains(value); });
  };
  Graph result{{}, graph.outputs};
  std::vector<GraphNode> behind;
  for (const GraphNode& node : graph.nodes) {
    if (&node > &stack || (&node != &stack && waits(node))) {
      delayed.insert(node.outputs.begin(), node.outputs.end());
      behind.push_back(node);
    } else if (&node != &stack && &node != link->earlier) {
      result.nodes.push_back(node);
    }
  }
  GraphList added = internal::list_at(stack, 1);
  added[kMask] = link_mask(GraphBuilder(layer, result), *link, stack);
  auto& operands = std::get<GraphList>(joined.arguments[1].content);
  operands.insert(operands.end(), added.begin(), added.end());
  joined.outputs.insert(joined.outputs.end(), stack.outputs.begin(), stack.outputs.end());
  if (waits(joined)) {
    return std::nullopt;
  }
  result.nodes.push_back(std::move(joined));
  result.nodes.insert(result.nodes.end(), behind.begin(), behind.end());
  return result;
}

bool join_next_stack(LayerGraphs& layer, Graph& graph) {
  for (const GraphNode& node : graph.nodes) {
    if (node.op != kForward && node.op != kBackward) {
      continue;
    }
    if (std::optional<Graph> joined = with_joined_stack(layer, graph, node)) {
      graph = std::move(*joined);
      return true;
    }
  }
  return false;
}

}  // namespace
}  // namespace wavefront

void use_wavefront_operators(LayerGraphs& layer, std::string_view kind, int64_t steps) {
  if (kind == "lstm") {
    layer = wavefront::builtin_lstm_graphs(steps);
  } else {
    wavefront::rewrite_converted_lstms(layer, steps);
  }
}

void join_wavefronts(LayerGraphs& layer) {
  for (Graph* graph : {&layer.forward, &layer.input_gradient}) {
    while (wavefront::join_next_stack(layer, *graph)) {
    }
  }
}

}  // namespace millrace
