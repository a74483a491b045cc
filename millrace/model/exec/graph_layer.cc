#include "millrace/model/exec/graph_layer.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/tensor.h>

#include <algorithm>
#include <deque>
#include <optional>
#include <utility>

#include "millrace/kernels/kernel.h"
#include "millrace/model/exec/batch_mask.h"
#include "millrace/model/exec/compiled_graph.h"
#include "millrace/model/internal/native.h"
#include "millrace/model/kernel_settings.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/model/ops/cpu/images.h"
#include "millrace/model/ops/sync_batch_norm.h"
#include "millrace/model/passes/accumulation.h"
#include "millrace/model/passes/buffer_updates.h"
#include "millrace/model/passes/channels_last.h"
#include "millrace/model/passes/chunked_loss.h"
#include "millrace/model/passes/cross_entropy.h"
#include "millrace/model/passes/frozen_weights.h"
#include "millrace/model/passes/fused_attention.h"
#include "millrace/model/passes/joined_gradients.h"
#include "millrace/model/passes/keyed_dropout.h"
#include "millrace/model/passes/layout_copies.h"
#include "millrace/model/passes/packed_rows.h"
#include "millrace/model/passes/product_sums.h"
#include "millrace/model/passes/rematerialization.h"
#include "millrace/model/passes/taped_recurrence.h"

namespace millrace {
namespace {

// A layer that wraps another may pass more tensors: its own follow those of the inner layer.
void put_values(const GraphValues& places, at::TensorList tensors, Tensors& values) {
  MILLRACE_CHECK(places.size() <= tensors.size());
  for (std::size_t i = 0; i < places.size(); ++i) {
    values[places[i].index] = tensors[i];
  }
}

// An update may overwrite the weights before the tensors are read.
void unshare(Tensors& tensors, const Tensors& weights) {
  for (at::Tensor& tensor : tensors) {
    const auto shared = [&tensor](const at::Tensor& weight) { return tensor.is_alias_of(weight); };
    if (tensor.defined() && std::ranges::any_of(weights, shared)) {
      tensor = tensor.clone();
    }
  }
}

// Hands values on to a later pass. `stash` stays as it is if there are none.
void stash_values(const GraphValues& places, Tensors& values, const Tensors& weights,
                  Tensors& stash) {
  if (places.empty()) {
    return;
  }
  stash.resize(places.size());
  for (std::size_t i = 0; i < places.size(); ++i) {
    stash[i] = std::move(values[places[i].index]);
  }
  unshare(stash, weights);
}

void erase_values(ValueSet& from, const GraphValues& values) {
  for (const GraphValue value : values) {
    from.erase(value);
  }
}

// What must be there before the graph runs, so that it can also leave `later` behind.
ValueSet needed_before(Graph graph, const ValueSet& later) {
  graph.outputs.insert(graph.outputs.end(), later.begin(), later.end());
  return free_values(graph);
}

bool has_mixed_precision(const LayerGraphs& graphs) {
  return std::ranges::any_of(graphs.forward.nodes,
                             [](const GraphNode& node) { return node.op == "millrace::autocast"; });
}

// These rewrites only pay where the float32 kernels run, so not under mixed precision.
void rewrite_for_own_kernels(LayerGraphs& graphs) {
  if (!has_mixed_precision(graphs)) {
    internal::fuse_cross_entropy(graphs);
    internal::remove_layout_copies(graphs);
    internal::rematerialize_pointwise(graphs);
  }
}

}  // namespace

// The compiled graphs, and what each leaves for the later ones.
class GraphLayer::Program {
 public:
  Program(LayerGraphs graphs, const std::string& layer, std::size_t num_own, Target target)
      : roles_(std::move(graphs)), target_(target) {
    const bool own_kernels = target == Target::kOwnKernels;
    if (own_kernels) {
      compile_packed(layer, num_own);
    }
    roles_ = internal::on_all_rows(std::move(roles_));
    if (own_kernels) {
      choose_layouts();
      rewrite_for_own_kernels(roles_);
      compile_chunked(layer, num_own);
    }
    if (own_kernels && roles_.symbols.defined() && !depends_on_strides_) {
      internal::rematerialize_linear_inputs(roles_);
    }
    internal::use_compact_weights(roles_, own_kernels);
    if (own_kernels && roles_.symbols.defined()) {
      internal::fuse_product_sums(roles_);
    }
    if (target == Target::kDevice) {
      rewrite_for_device(layer);
    }
    Graph accumulating = accumulating_graph(roles_);
    Graph forward = std::move(roles_.forward);
    forward.outputs.insert(forward.outputs.end(), roles_.buffer_updates.begin(),
                           roles_.buffer_updates.end());
    Graph backward = std::move(roles_.input_gradient);
    roles_.weight_gradient = {};

    ValueSet kept = stashed(free_values(accumulating), {&roles_.sums});
    ValueSet saved = stashed(needed_before(backward, kept), {&roles_.weights, &roles_.gradients});
    ValueSet missing =
        stashed(needed_before(forward, saved), {&roles_.weights, &roles_.inputs, &roles_.buffers});
    missing.erase(roles_.symbols);
    for (const internal::BatchMask& mask : masks_) {
      missing.erase(mask.value());
    }
    const auto is_kept = [&kept](GraphValue value) { return kept.contains(value); };
    MILLRACE_CHECK(missing.empty() && std::ranges::none_of(roles_.weights, is_kept),
                   "a graph of layer " + layer + " reads a value that its pass does not have");
    saved_.assign(saved.begin(), saved.end());
    kept_.assign(kept.begin(), kept.end());

    forward_.emplace(forward, saved, layer);
    input_gradient_.emplace(backward, kept, layer);
    if (roles_.symbols.defined()) {
      compile_interleaved(backward, accumulating, num_own, layer);
    }
    if (roles_.symbols.defined() && target == Target::kDevice) {
      accumulating = internal::with_joined_additions(std::move(accumulating), roles_);
      joined_.emplace(internal::joined_backward(backward, accumulating), ValueSet(), layer);
    }
    backward.outputs.clear();
    only_kept_.emplace(without_unused_nodes(std::move(backward), kept), kept, layer);
    weight_gradient_.emplace(accumulating, ValueSet(), layer);
  }

  ProgramKey key() const { return {roles_.inputs.size(), target_}; }
  // A tensor without elements whose size(1) is the number of inputs.
  const at::Tensor& tag() const { return tag_; }

  Tensors forward(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                  Tensors& saved) const {
    if (Tensors rows = find_rows(context, inputs); internal::has_dead_rows(rows)) {
      rows.insert(rows.begin(), inputs.begin(), inputs.begin() + std::ssize(roles_.inputs));
      return forward_by(*packed_, context, rows, weights, saved);
    }
    Tensors values(roles_.num_values);
    Tensors contiguous;
    if (depends_on_strides_) {
      std::ranges::transform(inputs, std::back_inserter(contiguous), internal::to_channels_first);
      inputs = contiguous;
    }
    put_values(roles_.inputs, inputs, values);
    put_values(roles_.weights, weights, values);
    if (should_chunk(context, values)) {
      return forward_by(*chunked_, context, inputs, weights, saved);
    }
    for (std::size_t b = 0; b < roles_.buffers.size(); ++b) {
      const at::Tensor& buffer = context.buffers.at(b);  // a backward may read its old value
      values[roles_.buffers[b].index] =
          overwritten_.contains(roles_.buffers[b]) ? buffer : buffer.clone();
    }
    for (const internal::BatchMask& mask : masks_) {
      values[mask.value().index] = mask.compute(context, values);
    }
    Tensors results = run(*forward_, context, values);
    const std::size_t num_outputs = results.size() - roles_.buffer_updates.size();
    for (std::size_t b = 0; b < roles_.buffer_updates.size(); ++b) {
      if (const at::Tensor& update = results[num_outputs + b];
          !update.is_same(context.buffers[b])) {
        context.buffers[b].copy_(update);
      }
    }
    results.resize(num_outputs);
    unshare(results, weights);
    if (context.training) {
      stash_values(saved_, values, weights, saved);
    }
    return results;
  }

  Tensors input_gradient(const LayerContext& context, Tensors& saved, const Tensors& weights,
                         at::TensorList grads, bool needed, Tensors& kept) const {
    if (const Program* variant = variant_of(saved)) {
      Tensors gradients = variant->input_gradient(context, saved, weights, grads, needed, kept);
      kept.push_back(variant->tag_);
      return gradients;
    }
    Tensors values = backward_values(saved, weights, grads);
    Tensors results = run(needed ? *input_gradient_ : *only_kept_, context, values);
    stash_values(kept_, values, weights, kept);
    unshare(results, weights);
    return results;
  }

  void weight_gradient(const LayerContext& context, const Tensors& kept,
                       const Tensors& sums) const {
    if (const Program* variant = variant_of(kept)) {
      variant->weight_gradient(context, kept, sums);
      return;
    }
    Tensors values(roles_.num_values);
    put_values(kept_, kept, values);
    put_values(roles_.sums, sums, values);
    run(*weight_gradient_, context, values);
  }

  Tensors interleaved(const LayerContext& context, Tensors& saved, const Tensors& weights,
                      at::TensorList grads, const Tensors& sums,
                      const std::function<void(std::size_t)>& added) const {
    MILLRACE_CHECK(!interleaved_.empty(), "not a converted layer");
    if (const Program* variant = variant_of(saved)) {
      return variant->interleaved(context, saved, weights, grads, sums, added);
    }
    Tensors values = backward_values(saved, weights, grads);
    put_values(roles_.sums, sums, values);
    const bool joins = joined_.has_value() && !added;
    for (std::size_t w = joins ? 0 : interleaved_.size() - 1; w-- > 0;) {
      run(interleaved_[w + 1], context, values);
      if (added) {
        added(w);
      }
    }
    Tensors results = run(joins ? *joined_ : interleaved_.front(), context, values);
    unshare(results, weights);
    return results;
  }

  // The outputs of PackedRows::finder. Under tensor parallelism, all layers run on all rows.
  Tensors find_rows(const LayerContext& context, at::TensorList inputs) const {
    if (packed_ == nullptr || context.peers != nullptr) {
      return {};
    }
    Tensors values(packed_->roles_.num_values);
    put_values(roles_.inputs, inputs, values);
    for (const auto& [value, constant] : finder_constants_) {
      values[value.index] = as_operand(constant.stored, constant.dtype);
    }
    const at::Tensor symbols = values[roles_.symbols.index];
    const auto count = static_cast<std::size_t>(symbols.numel());
    return row_finder_->run(values, {symbols.const_data_ptr<int64_t>(), count}, context);
  }

 private:
  void rewrite_for_device(const std::string& layer) {
    choose_layouts();
    internal::use_fused_attention(roles_);
    internal::use_keyed_dropout(roles_);
    if (roles_.symbols.defined()) {
      masks_ = internal::take_batch_masks(roles_, layer);
      internal::use_taped_recurrence(roles_);
      overwritten_ = internal::update_buffers_in_place(roles_);
    }
  }

  void compile_packed(const std::string& layer, std::size_t num_own) {
    if (std::optional<internal::PackedRows> found = internal::with_packed_rows(roles_)) {
      for (const GraphValue value : free_values(found->finder)) {
        if (roles_.constants.contains(value)) {
          finder_constants_[value] = roles_.constants.at(value);
        }
      }
      row_finder_.emplace(found->finder, ValueSet(), layer);
      packed_ = std::make_unique<Program>(std::move(found->graphs), layer, num_own, target_);
    }
  }

  // Builtin layers keep their images channels-first. A GPU prefers channels-last in 16 bits.
  void choose_layouts() {
    const bool for_device = target_ == Target::kDevice;
    if (roles_.symbols.defined() &&
        (for_device ? has_mixed_precision(roles_) : kernels::has_wide_vectors())) {
      depends_on_strides_ = internal::depends_on_strides(roles_, for_device);
      image_gradients_ =
          depends_on_strides_ ? ValueSet() : internal::use_channels_last(roles_, for_device);
    }
  }

  void compile_chunked(const std::string& layer, std::size_t num_own) {
    if (std::optional<internal::ChunkedLoss> found = internal::with_chunked_loss(roles_)) {
      internal::use_compact_weights(found->graphs, /*own_kernels=*/true);
      // Its graphs have been rewritten already.
      chunked_ =
          std::make_unique<Program>(std::move(found->graphs), layer, num_own, Target::kLibtorch);
      chunking_applies_ = std::move(found->applies);
    }
  }

  bool should_chunk(const LayerContext& context, const Tensors& values) const {
    return chunked_ != nullptr && context.training && context.backward_follows &&
           find_matrix_product_hook(context) == nullptr && chunking_applies_(values);
  }

  Tensors forward_by(const Program& variant, const LayerContext& context, at::TensorList inputs,
                     const Tensors& weights, Tensors& saved) const {
    Tensors outputs = variant.forward(context, inputs, weights, saved);
    if (context.training && variant_of(saved) == nullptr) {
      saved.push_back(variant.tag_);
    }
    return outputs;
  }

  // The program that has left these tensors, which then end with its tag; null if this one has.
  const Program* variant_of(const Tensors& stash) const {
    for (const Program* variant : {chunked_.get(), packed_.get()}) {
      if (variant != nullptr && !stash.empty() && stash.back().is_same(variant->tag_)) {
        return variant;
      }
    }
    return packed_ == nullptr ? nullptr : packed_->variant_of(stash);
  }

  Tensors backward_values(Tensors& saved, const Tensors& weights, at::TensorList grads) const {
    Tensors values(roles_.num_values);
    put_values(saved_, saved, values);
    if (!saved_.empty()) {
      saved.clear();
    }
    put_values(roles_.weights, weights, values);
    for (std::size_t i = 0; i < grads.size(); ++i) {
      const GraphValue gradient = roles_.gradients.at(i);
      const bool is_image =
          image_gradients_.contains(gradient) &&
          (internal::is_float_image(grads[i]) || internal::is_device_image(grads[i]));
      values[gradient.index] =
          is_image ? internal::to_channels_last(grads[i]) : internal::to_channels_first(grads[i]);
    }
    return values;
  }

  void compile_interleaved(const Graph& backward, const Graph& accumulating, std::size_t num_own,
                           const std::string& layer) {
    const GraphValues sums(roles_.sums.rend() - static_cast<std::ptrdiff_t>(num_own),
                           roles_.sums.rend());
    const std::vector<Graph> graphs = interleaved_backward(backward, accumulating, sums);
    ValueSet later = {roles_.symbols};
    for (auto graph = graphs.rbegin(); graph != graphs.rend(); ++graph) {
      interleaved_.emplace_back(*graph, later, layer);
      later.merge(free_values(*graph));
    }
  }

  // Of the values that a pass needs, those that an earlier pass must leave: not the `given` ones,
  // nor those that run() supplies, which it notes.
  ValueSet stashed(ValueSet needed, std::initializer_list<const GraphValues*> given) {
    for (const GraphValues* values : given) {
      erase_values(needed, *values);
    }
    for (const auto& [value, constant] : roles_.constants) {
      if (needed.erase(value) > 0) {
        used_constants_[value] = constant;
      }
    }
    draws_ = needed.erase(roles_.key) > 0 || draws_;
    if (roles_.symbols.defined()) {
      needed.insert(roles_.symbols);
    }
    return needed;
  }

  Tensors run(const CompiledGraph& graph, const LayerContext& context, Tensors& values) const {
    at::Tensor symbols;
    SymbolValues sizes;
    if (roles_.symbols.defined()) {
      symbols = values[roles_.symbols.index];
      sizes = {symbols.const_data_ptr<int64_t>(), static_cast<std::size_t>(symbols.numel())};
    }
    for (const auto& [value, constant] : used_constants_) {
      values[value.index] = context.store == nullptr
                                ? as_operand(constant.stored, constant.dtype)
                                : context.store->constant(constant.stored, constant.dtype);
    }
    if (draws_) {
      values[roles_.key.index] = at::tensor(
          {static_cast<int64_t>(context.seed), context.step, context.first_place, sizes.front()},
          at::kLong);
    }
    return graph.run(values, sizes, context);
  }

  LayerGraphs roles_;  // without its graphs
  Target target_;
  bool depends_on_strides_ = false;  // see channels_last.h
  ValueSet image_gradients_;
  at::Tensor tag_ = at::empty({0, std::ssize(roles_.inputs)});
  std::map<GraphValue, GraphConstant> used_constants_;
  bool draws_ = false;
  GraphValues saved_;  // from the forward pass to the input gradient
  GraphValues kept_;   // from there to the weight gradient
  std::optional<CompiledGraph> forward_;
  std::optional<CompiledGraph> input_gradient_;
  std::optional<CompiledGraph> only_kept_;  // where no input needs a gradient
  std::optional<CompiledGraph> weight_gradient_;
  std::deque<CompiledGraph> interleaved_;   // they run from the last to the first
  std::unique_ptr<const Program> chunked_;  // see chunked_loss.h; null for most layers
  std::function<bool(const Tensors& values)> chunking_applies_;
  std::unique_ptr<const Program> packed_;  // see packed_rows.h; likewise
  std::optional<CompiledGraph> row_finder_;
  std::map<GraphValue, GraphConstant> finder_constants_;
  // Only for converted layers on a device.
  std::vector<internal::BatchMask> masks_;
  ValueSet overwritten_;                 // buffers
  std::optional<CompiledGraph> joined_;  // both halves of the backward pass
};

GraphLayer::GraphLayer(LayerDefinition definition)
    : MultiOutputLayer(definition.name), definition_(std::move(definition)) {}

GraphLayer::~GraphLayer() = default;

std::string GraphLayer::tensor_name(const std::string& own) const {
  return definition_.prefixes_tensor_names ? MultiOutputLayer::tensor_name(own) : own;
}

TensorSpecs GraphLayer::outputs(const TensorSpecs& inputs) const {
  return definition_.outputs(*this, inputs);
}

double GraphLayer::forward_flops(const TensorSpecs& inputs) const {
  return definition_.flops ? definition_.flops(inputs) : 0;
}

void GraphLayer::commit(at::TensorList accumulators, at::TensorList buffers) const {
  if (definition_.commit) {
    definition_.commit(accumulators, buffers);
  }
}

LayerPtr GraphLayer::split(int part, int parts) const {
  return definition_.split ? definition_.split(part, parts) : nullptr;
}

const GraphLayer::Program& GraphLayer::program_for(const LayerContext& context,
                                                   std::size_t num_inputs) const {
  const ProgramKey key(num_inputs, runs_own_kernels(context)   ? Target::kOwnKernels
                                   : context.device().is_cpu() ? Target::kLibtorch
                                                               : Target::kDevice);
  if (const Program* latest = latest_; latest != nullptr && latest->key() == key) {
    return *latest;
  }
  const std::lock_guard lock(mutex_);
  std::unique_ptr<const Program>& program = programs_[key];
  if (program == nullptr) {
    LayerGraphs graphs = definition_.graphs(num_inputs);
    if (definition_.mixes_samples) {
      use_sync_batch_norm(graphs);
    }
    program = std::make_unique<Program>(std::move(graphs), name(), definition_.parameters.size(),
                                        key.second);
  }
  latest_ = program.get();
  return *program;
}

Tensors GraphLayer::forward_all(const LayerContext& context, at::TensorList inputs,
                                const Tensors& weights, Tensors& saved) const {
  const internal::NativeGuard guard;
  const Program& program =
      program_for(context, takes_any_inputs() ? inputs.size() : definition_.num_inputs);
  Tensors results = program.forward(context, inputs, weights, saved);
  if (takes_any_inputs() && context.training) {
    saved.push_back(program.tag());
  }
  return results;
}

Tensors GraphLayer::backward_input_all(const LayerContext& context, Tensors& saved,
                                       const Tensors& weights, at::TensorList grads,
                                       bool need_input_gradient, Tensors& kept) const {
  const internal::NativeGuard guard;
  std::size_t num_inputs = definition_.num_inputs;
  if (takes_any_inputs()) {
    MILLRACE_CHECK(!saved.empty(), "backward without its training forward");
    num_inputs = static_cast<std::size_t>(saved.back().size(1));
    saved.pop_back();
  }
  return program_for(context, num_inputs)
      .input_gradient(context, saved, weights, grads, need_input_gradient, kept);
}

void GraphLayer::backward_weight(const LayerContext& context, const Tensors& kept,
                                 const Tensors& sums) const {
  if (!definition_.parameters.empty() || !definition_.borrowed.empty()) {
    program_for(context, definition_.num_inputs).weight_gradient(context, kept, sums);
  }
}

Tensors GraphLayer::backward_interleaved(const LayerContext& context, Tensors& saved,
                                         const Tensors& weights, at::TensorList grads,
                                         const Tensors& sums,
                                         const std::function<void(std::size_t)>& added) const {
  const internal::NativeGuard guard;
  return program_for(context, definition_.num_inputs)
      .interleaved(context, saved, weights, grads, sums, added);
}

Tensors GraphLayer::live_rows(at::TensorList batch) const {
  Tensors inputs(definition_.num_inputs - batch.size());
  inputs.insert(inputs.end(), batch.begin(), batch.end());
  const Tensors found = program_for({}, inputs.size()).find_rows({}, inputs);
  Tensors masks;
  for (std::size_t i = 1; i < found.size(); i += 2) {
    masks.push_back(found[i]);
  }
  return masks;
}

LayerPtr make_graph_layer(LayerDefinition definition) {
  return std::make_unique<GraphLayer>(std::move(definition));
}

}  // namespace millrace
