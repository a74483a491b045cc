#include "millrace/methods/fusion/torch/merged_graphs.h"

#include <algorithm>
#include <map>
#include <set>
#include <utility>

#include "millrace/methods/fusion/torch/wavefront_graphs.h"
#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/pointwise_node.h"
#include "millrace/model/ir/use_def.h"
#include "millrace/model/passes/channels_last.h"

namespace millrace {
namespace {

// Copies a member's graphs into the merged ones. Values that are not bound get new numbers.
class MemberCopy {
 public:
  MemberCopy(LayerGraphs own, LayerGraphs& merged) : own_(std::move(own)), merged_(&merged) {}

  const LayerGraphs& graphs() const { return own_; }
  void bind(GraphValue own, GraphValue merged) { values_[own] = merged; }

  GraphValue renamed(GraphValue own) {
    if (!own.defined()) {
      return own;
    }
    if (!values_.contains(own)) {
      bind(own, merged_->new_value());
    }
    return values_.at(own);
  }

  GraphValues renamed(GraphValues values) {
    for (GraphValue& value : values) {
      value = renamed(value);
    }
    return values;
  }

  // Returns the graph's outputs.
  GraphValues append(Graph LayerGraphs::*pass) {
    for (const GraphNode& node : (own_.*pass).nodes) {
      GraphNode copy{node.op, node.arguments, renamed(node.outputs)};
      replace_values(
          copy.arguments, [this](GraphValue own) { return renamed(own); }, /*with_sizes=*/true);
      (merged_->*pass).nodes.push_back(std::move(copy));
    }
    return renamed((own_.*pass).outputs);
  }

 private:
  LayerGraphs own_;
  LayerGraphs* merged_;
  std::map<GraphValue, GraphValue> values_;
};

bool has_pointwise_backward(const LayerGraphs& layer) {
  return layer.weights.empty() &&
         std::ranges::all_of(layer.input_gradient.nodes, [](const GraphNode& node) {
           return internal::pointwise_node(node).has_value();
         });
}

// Adds each of `terms` to the sum at its place.
void add_merged_gradients(const GraphBuilder& op, const GraphValues& terms,
                          const std::vector<std::size_t>& places, GraphValues& sums) {
  for (std::size_t k = 0; k < terms.size(); ++k) {
    if (GraphValue& sum = sums.at(places.at(k)); terms[k].defined()) {
      sum = sum.defined() ? op("aten::add.Tensor", {sum, terms[k]}) : terms[k];
    }
  }
}

class GraphMerger {
 public:
  explicit GraphMerger(const GraphMerge& merge)
      : merge_(merge),
        merged_(new_layer_graphs(merge.num_inputs, merge.num_weights)),
        tensors_(merged_.inputs) {}

  LayerGraphs run() {
    for (const MergedMember& member : merge_.members) {
      append_forward(member);
    }
    merged_.gradients = copies_.back().renamed(copies_.back().graphs().gradients);
    if (!merged_.gradients.empty()) {  // a conversion for evaluation has no backward pass
      GraphValues gradients(tensors_.size());
      merged_.weight_gradient.outputs.resize(merge_.num_weights);
      for (std::size_t m = copies_.size(); m-- > 0;) {
        append_backward(m, gradients);
      }
      gradients.resize(merge_.num_inputs);
      merged_.input_gradient.outputs = std::move(gradients);
    }
    return std::move(merged_);
  }

 private:
  void append_forward(const MergedMember& member) {
    LayerGraphs graphs = member.definition.graphs(member.inputs.size());
    if (merge_.wavefront_steps > 0) {
      use_wavefront_operators(graphs, member.definition.kind, merge_.wavefront_steps);
    }
    MemberCopy& copy = copies_.emplace_back(std::move(graphs), merged_);
    const LayerGraphs& own = copy.graphs();
    const bool needs_contiguous =
        own.is_converted && internal::depends_on_strides(own, /*for_device=*/false);
    const GraphBuilder op(merged_, merged_.forward);
    for (std::size_t k = 0; k < member.inputs.size(); ++k) {
      const GraphValue input = tensors_.at(member.inputs[k]);
      const bool copies = needs_contiguous && member.inputs[k] >= merge_.num_inputs;
      copy.bind(own.inputs.at(k), copies ? op("aten::contiguous", {input}) : input);
    }
    for (std::size_t w = 0; w < member.weights.size(); ++w) {
      copy.bind(own.weights.at(w), merged_.weights.at(member.weights[w]));
      copy.bind(own.sums.at(w), merged_.sums.at(member.weights[w]));
    }
    merged_.is_converted = merged_.is_converted || own.is_converted;
    share_constants(copy);
    merged_.forward.outputs = copy.append(&LayerGraphs::forward);
    tensors_.insert(tensors_.end(), merged_.forward.outputs.begin(), merged_.forward.outputs.end());
    if (!own.buffers.empty()) {
      merged_.buffers = copy.renamed(own.buffers);
      merged_.buffer_updates = copy.renamed(own.buffer_updates);
    }
  }

  // Every converted layer has the same symbols, random key and constants.
  void share_constants(MemberCopy& copy) {
    const LayerGraphs& own = copy.graphs();
    if (merged_.key.defined()) {
      copy.bind(own.key, merged_.key);
    } else {
      merged_.key = copy.renamed(own.key);
      merged_.symbols = copy.renamed(own.symbols);
    }
    for (const auto& [value, constant] : own.constants) {
      GraphValue& shared = constants_[{constant.stored.unsafeGetTensorImpl(), constant.dtype}];
      if (!shared.defined()) {
        shared = merged_.new_value();
        merged_.constants[shared] = constant;
      }
      copy.bind(value, shared);
    }
  }

  void append_backward(std::size_t index, GraphValues& gradients) {
    const MergedMember& member = merge_.members[index];
    MemberCopy& copy = copies_[index];
    const GraphBuilder op(merged_, merged_.input_gradient);
    for (std::size_t k = 0; index + 1 < copies_.size() && k < member.outputs.size(); ++k) {
      GraphValue gradient = gradients[member.outputs[k]];
      if (!gradient.defined()) {
        gradient = op("aten::zeros_like", {tensors_[member.outputs[k]]});
      }
      if (!has_pointwise_backward(copy.graphs())) {  // else it would interrupt a pointwise chain
        gradient = op("aten::contiguous", {gradient});
      }
      copy.bind(copy.graphs().gradients.at(k), gradient);
    }
    add_merged_gradients(op, copy.append(&LayerGraphs::input_gradient), member.inputs, gradients);
    add_merged_gradients(GraphBuilder(merged_, merged_.weight_gradient),
                         copy.append(&LayerGraphs::weight_gradient), member.weights,
                         merged_.weight_gradient.outputs);
  }

  const GraphMerge& merge_;
  LayerGraphs merged_;
  GraphValues tensors_;  // by their numbers in `merge_`
  std::vector<MemberCopy> copies_;
  std::map<std::pair<const c10::TensorImpl*, at::ScalarType>, GraphValue> constants_;
};

// A ReLU overwrites the result of a product, convolution or norm that nothing else reads.
void use_in_place_relu(LayerGraphs& layer) {
  static const std::set<std::string> allocating = {"aten::mm", "aten::addmm", "aten::convolution",
                                                   "millrace::batch_norm"};
  const internal::UseDefIndex index(layer);
  ValueSet writable;
  for (GraphNode& node : layer.forward.nodes) {
    const auto overwrites = [&] { return writable.contains(internal::value_at(node, 0)); };
    if (node.op == "aten::relu" && overwrites()) {
      node.op = "aten::relu_";
    } else if (allocating.contains(node.op) || (node.op == "aten::view" && overwrites())) {
      if (index.has_one_use(node.outputs.front())) {
        writable.insert(node.outputs.front());
      }
    }
  }
}

}  // namespace

LayerGraphs merged_graphs(const GraphMerge& merge) {
  LayerGraphs merged = GraphMerger(merge).run();
  join_wavefronts(merged);
  prune_layer(merged);
  if (!merged.is_converted) {  // the passes for converted layers look for aten::relu
    use_in_place_relu(merged);
  }
  return merged;
}

}  // namespace millrace
