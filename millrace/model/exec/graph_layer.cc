#include "millrace/model/exec/graph_layer.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/tensor.h>
#include <fmt/format.h>

#include <algorithm>
#include <deque>
#include <optional>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/model/exec/batch_mask.h"
#include "millrace/model/exec/compiled_graph.h"
#include "millrace/model/exec/row_finder.h"
#include "millrace/model/exec/shared_graph.h"
#include "millrace/model/float32_mode.h"
#include "millrace/model/internal/native.h"
#include "millrace/model/ir/arguments.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/model.h"
#include "millrace/model/ops/cpu/images.h"
#include "millrace/model/passes/accumulation.h"
#include "millrace/model/passes/lowered_layer.h"
#include "millrace/model/passes/pipeline.h"

namespace millrace {
namespace {

// Puts the tensors into their places. A layer that wraps this one may append tensors of its own.
void put_values(const GraphValues& places, at::TensorList tensors, Tensors& values) {
  MILLRACE_CHECK(places.size() <= tensors.size());
  for (std::size_t i = 0; i < places.size(); ++i) {
    values[places[i].index] = tensors[i];
  }
}

// Copies the tensors that share memory with one of `weights`, which an update may overwrite.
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

// The values that must exist before the graph runs, if `later` must exist after it.
ValueSet needed_before(Graph graph, const ValueSet& later) {
  graph.outputs.insert(graph.outputs.end(), later.begin(), later.end());
  return free_values(graph);
}

}  // namespace

// The compiled graphs, and what each leaves for the later ones.
class GraphLayer::Program {
 public:
  // The passes of its target have run on `lowered`.
  Program(internal::LoweredLayer lowered, const std::string& layer, std::size_t num_own)
      : roles_(std::move(lowered)) {
    compile_variants(layer, num_own);
    for (const Graph& mask : roles_.batch_masks) {
      masks_.emplace_back(mask, roles_, roles_.num_row_inputs, layer);
    }
    for (const Graph& shared : roles_.shared_graphs) {
      shared_.emplace_back(shared, roles_, layer);
    }
    const Graph accumulating = std::move(roles_.weight_gradient);
    Graph forward = std::move(roles_.forward);
    forward.outputs.insert(forward.outputs.end(), roles_.buffer_updates.begin(),
                           roles_.buffer_updates.end());
    Graph backward = std::move(roles_.input_gradient);

    ValueSet kept = stashed(free_values(accumulating), {&roles_.sums});
    ValueSet saved = stashed(needed_before(backward, kept), {&roles_.weights, &roles_.gradients});
    ValueSet missing =
        stashed(needed_before(forward, saved), {&roles_.weights, &roles_.inputs, &roles_.buffers});
    missing.erase(roles_.symbols);
    for (const internal::BatchMask& mask : masks_) {
      missing.erase(mask.value());
    }
    for (const internal::SharedGraph& shared : shared_) {
      erase_values(missing, shared.outputs());
    }
    const auto is_kept = [&kept](GraphValue value) { return kept.contains(value); };
    MILLRACE_CHECK(missing.empty() && std::ranges::none_of(roles_.weights, is_kept),
                   "a graph of layer " + layer + " reads a value that its pass does not have");
    saved_.assign(saved.begin(), saved.end());
    kept_.assign(kept.begin(), kept.end());

    forward_.emplace(forward, saved, layer);
    input_gradient_.emplace(backward, kept, layer, zero_rows());
    if (roles_.is_converted) {
      compile_interleaved(backward, accumulating, num_own, layer);
    }
    if (const std::optional<Graph> joined = std::exchange(roles_.joined_backward, {})) {
      joined_.emplace(*joined, ValueSet(), layer);
    }
    backward.outputs.clear();
    only_kept_.emplace(without_unused_nodes(std::move(backward), kept), kept, layer, zero_rows());
    weight_gradient_.emplace(
        std::exchange(roles_.joined_weight_gradient, {}).value_or(accumulating), ValueSet(), layer,
        zero_rows());
  }

  ProgramKey key() const { return {roles_.inputs.size(), roles_.target}; }
  // A tensor without elements whose size(1) is the number of inputs.
  const at::Tensor& tag() const { return tag_; }

  Tensors forward(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                  Tensors& saved) const {
    // All layers run on all rows under tensor parallelism, and while a device draws the CPU's
    // masks.
    if (row_finder_ && context.peers == nullptr &&
        (context.device().is_cpu() || !exact_kernels())) {
      if (const Tensors packed = row_finder_->packed_inputs(context, inputs); !packed.empty()) {
        return forward_by(*packed_, context, packed, weights, saved);
      }
    }
    Tensors values(roles_.num_values);
    Tensors contiguous;
    if (roles_.depends_on_strides) {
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
          roles_.overwritten_buffers.contains(roles_.buffers[b]) ? buffer : buffer.clone();
    }
    for (const internal::BatchMask& mask : masks_) {
      values[mask.value().index] = mask.compute(context, values);
    }
    const Tensors shared = put_shared_values(context, values);
    Tensors results = run(*forward_, context, values);
    const std::size_t num_outputs = results.size() - roles_.buffer_updates.size();
    for (std::size_t b = 0; b < roles_.buffer_updates.size(); ++b) {
      if (const at::Tensor& update = results[num_outputs + b];
          !update.is_same(context.buffers[b])) {
        context.buffers[b].copy_(update);
      }
    }
    results.resize(num_outputs);
    unshare(results, shared);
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

  // Runs the row finder on the CPU, if there is one.
  Tensors find_rows(at::TensorList inputs) const {
    return row_finder_ ? row_finder_->find({}, inputs) : Tensors();
  }

 private:
  ZeroRows zero_rows() const {
    return roles_.is_converted && roles_.target == internal::Target::kCpu ? ZeroRows::kSkipped
                                                                          : ZeroRows::kComputed;
  }

  void compile_variants(const std::string& layer, std::size_t num_own) {
    if (const auto packed = std::exchange(roles_.packed, nullptr)) {
      row_finder_.emplace(packed->row_finder, packed->layer, layer);
      packed_ = std::make_unique<Program>(std::move(packed->layer), layer, num_own);
    }
    if (const auto chunked = std::exchange(roles_.chunked, nullptr)) {
      chunked_ = std::make_unique<Program>(std::move(chunked->layer), layer, num_own);
      chunking_applies_ = std::move(chunked->applies);
    }
  }

  // Adds the results of the shared graphs to the values, and returns them.
  Tensors put_shared_values(const LayerContext& context, Tensors& values) const {
    Tensors all;
    for (const internal::SharedGraph& shared : shared_) {
      const Tensors results = shared.results(context, values);
      put_values(shared.outputs(), results, values);
      all.insert(all.end(), results.begin(), results.end());
    }
    return all;
  }

  bool should_chunk(const LayerContext& context, const Tensors& values) const {
    return chunked_ != nullptr && context.training && context.backward_follows &&
           context.product == nullptr && chunking_applies_(values);
  }

  Tensors forward_by(const Program& variant, const LayerContext& context, at::TensorList inputs,
                     const Tensors& weights, Tensors& saved) const {
    Tensors outputs = variant.forward(context, inputs, weights, saved);
    if (context.training && variant_of(saved) == nullptr) {
      saved.push_back(variant.tag_);
    }
    return outputs;
  }

  // Returns the variant whose tag ends the stash. Null if this program has made the stash.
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
          roles_.image_gradients.contains(gradient) &&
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
    const std::vector<Graph> graphs = internal::interleaved_backward(backward, accumulating, sums);
    ValueSet later = {roles_.symbols};
    for (auto graph = graphs.rbegin(); graph != graphs.rend(); ++graph) {
      interleaved_.emplace_back(*graph, later, layer, zero_rows());
      later.merge(free_values(*graph));
    }
  }

  // Returns those of the `needed` values that an earlier graph must save. It leaves out the `given`
  // ones, and the constants and key, which it notes for run() to supply.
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
    const at::Tensor symbols =
        roles_.symbols.defined() ? values[roles_.symbols.index] : at::Tensor();
    const SymbolValues sizes = internal::symbols_in(symbols);
    for (const auto& [value, constant] : used_constants_) {
      values[value.index] = internal::constant_operand(context, constant);
    }
    if (draws_) {
      values[roles_.key.index] = at::tensor(
          {static_cast<int64_t>(context.seed), context.step, context.first_place, sizes.front()},
          at::kLong);
    }
    return graph.run(values, sizes, context);
  }

  internal::LoweredLayer roles_;  // without its three graphs and its variants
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
  std::unique_ptr<const Program> chunked_;  // see LayerVariant; null for most layers
  std::function<bool(const Tensors& values)> chunking_applies_;
  std::unique_ptr<const Program> packed_;  // likewise
  std::optional<internal::RowFinder> row_finder_;
  std::vector<internal::SharedGraph> shared_;
  // Only for converted layers on a device.
  std::vector<internal::BatchMask> masks_;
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
  using internal::Target;
  const ProgramKey key(num_inputs, runs_own_kernels(context)   ? Target::kCpu
                                   : context.device().is_cpu() ? Target::kCpuLibtorch
                                                               : Target::kDevice);
  if (const Program* latest = latest_; latest != nullptr && latest->key() == key) {
    return *latest;
  }
  const std::lock_guard lock(mutex_);
  std::unique_ptr<const Program>& program = programs_[key];
  if (program == nullptr) {
    internal::LoweredLayer layer{definition_.graphs(num_inputs), key.second,
                                 definition_.mixes_samples, definition_.packs_on_devices};
    const auto& [target, passes] = internal::pass_lists().at(key.second);
    internal::run_passes(passes, layer, fmt::format("layer {} on {}", in_quotes(name()), target));
    program = std::make_unique<Program>(std::move(layer), name(), definition_.parameters.size());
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
  return program_for({}, inputs.size()).find_rows(inputs);
}

LayerPtr make_graph_layer(LayerDefinition definition) {
  return std::make_unique<GraphLayer>(std::move(definition));
}

}  // namespace millrace
