#include "millrace/model/passes/fused_attention.h"

#include <ATen/Context.h>
#include <ATen/SDPBackend.h>
#include <ATen/ops/_fused_sdp_choice.h>
#include <ATen/ops/_scaled_dot_product_efficient_attention.h>
#include <ATen/ops/_scaled_dot_product_flash_attention.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/scaled_dot_product_attention.h>
#include <c10/util/ScopeExit.h>

#include <algorithm>
#include <functional>
#include <limits>
#include <mutex>
#include <optional>
#include <set>
#include <utility>
#include <vector>

#include "millrace/model/float32_mode.h"
#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ir/use_def.h"
#include "millrace/model/ops/attention.h"
#include "millrace/model/ops/operators.h"
#include "millrace/model/ops/tape.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

// Calls `attend` with the device's generator seeded for this call, and restores it. The kernels
// take no generator of their own, so ranks take turns.
at::Tensor with_seeded_generator(const AttentionCall& call,
                                 const std::function<at::Tensor()>& attend) {
  const kernels::UniformDraws draws =
      uniform_draws(call.draw_sizes(), call.batch_dim, call.site, call.random_key);
  static std::mutex turns;  // before the generator's mutex
  const std::lock_guard turn(turns);
  at::Generator generator = at::globalContext().defaultGenerator(call.query.device());
  at::Tensor before;
  {
    const std::lock_guard lock(generator.mutex());
    before = generator.get_state();
    generator.set_current_seed(draws.key_of(0).with(static_cast<uint64_t>(call.part)).value());
  }
  const auto restore = c10::make_scope_exit([&] {
    const std::lock_guard lock(generator.mutex());
    generator.set_state(before);
  });
  return attend();
}

// Returns the mask, merged with the causal one, because libtorch takes only one of the two.
std::optional<at::Tensor> mask_for_fused_kernel(const AttentionCall& call) {
  if (!call.mask.defined()) {
    return std::nullopt;
  }
  at::Tensor mask = call.has_boolean_mask() ? call.mask : call.mask.type_as(call.query);
  if (!call.is_causal) {
    return mask;
  }
  const at::Tensor ones =
      mask.new_ones({call.query.size(2), call.key.size(2)}, mask.options().dtype(at::kBool));
  return call.has_boolean_mask()
             ? mask.logical_and(ones.tril())
             : mask.masked_fill(ones.triu(1), -std::numeric_limits<double>::infinity());
}

void repeat_grouped_heads(AttentionCall& call) {
  if (const int64_t repeats = call.query.size(1) / call.key.size(1); repeats > 1) {
    for (at::Tensor* heads : {&call.key, &call.value}) {
      *heads = heads->unsqueeze(2).expand({-1, -1, repeats, -1, -1}).flatten(1, 2).contiguous();
    }
  }
}

// Whether a call that libtorch gives to cuDNN stays there. cuDNN takes a good part of a second to
// build a plan, for each shape and thread, so it gets only the first lengths of the process. A
// length keeps its answer, so recomputing repeats the bits. Dropout's masks depend on the kernel,
// and must not depend on earlier calls.
bool stays_with_cudnn(const AttentionCall& call) {
  constexpr std::size_t kMostLengths = 3;  // as in an encoder with a decoder
  if (!at::globalContext().userEnabledMemEfficientSDP()) {
    return true;
  }
  if (call.keep < 1) {
    return false;
  }
  static std::mutex mutex;
  static std::set<std::pair<int64_t, int64_t>> planned;
  const std::pair lengths(call.query.size(2), call.key.size(2));
  const std::lock_guard lock(mutex);
  if (planned.size() < kMostLengths) {
    planned.insert(lengths);
  }
  return planned.contains(lengths);
}

// Returns the mask as the efficient kernel takes it: added to the scores, and with aligned rows.
at::Tensor efficient_bias(const AttentionCall& call, const at::Tensor& mask) {
  constexpr int64_t kAlignment = 16;
  std::vector<int64_t> sizes = mask.sizes().vec();
  sizes.back() = (sizes.back() + kAlignment - 1) / kAlignment * kAlignment;
  const at::Tensor bias = call.query.new_zeros(sizes).narrow(-1, 0, mask.size(-1));
  if (mask.scalar_type() == at::kBool) {
    bias.masked_fill_(mask.logical_not(), -std::numeric_limits<double>::infinity());
  } else {
    bias.copy_(mask);
  }
  return bias.expand(call.score_sizes());
}

// Computes a call that cuDNN accepts by one of the other fused kernels. libtorch's own switch for
// that would act on the script's threads too.
at::Tensor attend_without_cudnn(AttentionCall call, const std::optional<at::Tensor>& mask,
                                bool is_causal) {
  if (at::globalContext().userEnabledFlashSDP() && !mask &&
      call.query.size(3) == call.value.size(3) &&
      (!is_causal || call.query.size(2) == call.key.size(2))) {
    return std::get<0>(at::_scaled_dot_product_flash_attention(
        call.query, call.key, call.value, 1 - call.keep, is_causal, false, call.scale));
  }
  repeat_grouped_heads(call);
  return std::get<0>(at::_scaled_dot_product_efficient_attention(
      call.query, call.key, call.value,
      mask ? std::optional(efficient_bias(call, *mask)) : std::nullopt,
      /*compute_log_sumexp=*/call.query.requires_grad(), 1 - call.keep, is_causal, call.scale));
}

// The output, or nothing if no fused kernel takes the call.
Tensors attend_fused(AttentionCall call) {
  if ((call.keep < 1 && exact_kernels()) || call.live_queries.defined() ||
      call.query.numel() == 0 || call.value.numel() == 0) {
    return {};
  }
  call.make_rows_contiguous();
  const std::optional<at::Tensor> mask = mask_for_fused_kernel(call);
  const bool is_causal = call.is_causal && !mask.has_value();
  const auto group = [&] { return call.query.size(1) / call.key.size(1); };
  const auto choose = [&] {
    return static_cast<at::SDPBackend>(at::_fused_sdp_choice(
        call.query, call.key, call.value, mask, 1 - call.keep, is_causal, call.scale, group() > 1));
  };
  if (group() > 1 && choose() <= at::SDPBackend::math) {
    repeat_grouped_heads(call);
  }
  const at::SDPBackend kernel = choose();
  if (kernel <= at::SDPBackend::math) {
    return {};
  }
  const auto attend = [&] {
    if (kernel == at::SDPBackend::cudnn_attention && !stays_with_cudnn(call)) {
      return attend_without_cudnn(call, mask, is_causal);
    }
    return at::scaled_dot_product_attention(call.query, call.key, call.value, mask, 1 - call.keep,
                                            is_causal, call.scale, group() > 1);
  };
  return {call.keep < 1 ? with_seeded_generator(call, attend) : attend()};
}

Tape record_attention(const AttentionCall& call) {
  Tensors inputs = {call.query, call.key, call.value};
  if (call.needs_score_gradient) {
    inputs.push_back(call.mask.type_as(call.query).expand(call.score_sizes()));
  }
  const auto attend = [&call](at::TensorList leaves) {
    AttentionCall recorded = call;
    recorded.query = leaves[0];
    recorded.key = leaves[1];
    recorded.value = leaves[2];
    recorded.mask = call.needs_score_gradient ? leaves[3] : call.mask;
    return attend_fused(std::move(recorded));
  };
  return {inputs, attend};
}

// The forward call of either operator.
AttentionCall read_fused_attention(const KernelCall& given) {
  AttentionCall call = read_attention(
      c10::ArrayRef<c10::IValue>(given.arguments).slice(0, AttentionCall::kGradient));
  call.needs_score_gradient = given.arguments.back().toBool();
  // A schedule's operation may have replaced the saved tag by a copy.
  if (call.mask.defined() && call.mask.sizes() == causal_mask_tag().sizes()) {
    call.mask.reset();
    call.is_causal = true;
  } else if (call.mask.defined() && call.mask.sizes() == open_mask_tag().sizes()) {
    call.mask.reset();
  }
  call.check();
  return call;
}

// Ranks that each compute all heads must get equal gradients, or their weights drift apart. The
// fused backward kernels add in no fixed order.
bool is_replicated_attention(const AttentionCall& call, const LayerContext& context) {
  return context.training && context.peers != nullptr && call.parts == 1;
}

Tensors fused_attention_kernel(const KernelCall& given) {
  const AttentionCall call = read_fused_attention(given);
  if (is_replicated_attention(call, given.context)) {
    return unfused_attention(call);
  }
  Tensors outputs;
  at::Tensor saved;
  if (given.context.training && given.needs_output(1)) {
    Tape tape = record_attention(call);
    outputs = tape.outputs();
    saved = tape_as_tensor(std::move(tape));
  } else {
    outputs = attend_fused(call);
  }
  return {outputs.empty() ? unfused_attention(call).front() : outputs.front(), saved};
}

Tensors fused_attention_backward_kernel(const KernelCall& given) {
  AttentionCall call = read_fused_attention(given);
  const Tensors operands = {call.query, call.key, call.value};
  std::optional<Tape> repeated;
  Tape* tape = tape_in(given.tensor(AttentionCall::kLogSums));
  const auto is_recorded = [&] { return tape != nullptr && tape->was_recorded_on(operands); };
  if (!is_recorded() && !is_replicated_attention(call, given.context)) {
    tape = &repeated.emplace(record_attention(call));
  }
  call.gradient = given.tensor(AttentionCall::kGradient);
  call.num_results = 4;
  Tensors results = is_recorded() ? tape->differentiate(call.gradient) : unfused_attention(call);
  results.resize(call.num_results);
  return results;
}

const InternalOperator kFusedAttentionOperator(
    "millrace::fused_attention(Tensor query, Tensor key, Tensor value, Tensor? mask, "
    "Tensor? live_queries, bool is_causal, float? scale, str softmax, float dropout_p, "
    "int batch_dim, int? site, Tensor? random_key, int part, int parts, "
    "bool needs_score_gradient) -> (Tensor, Tensor)",
    &fused_attention_kernel);
const InternalOperator kFusedAttentionBackwardOperator(
    "millrace::fused_attention_backward(Tensor query, Tensor key, Tensor value, Tensor? mask, "
    "Tensor? live_queries, bool is_causal, float? scale, str softmax, float dropout_p, "
    "int batch_dim, int? site, Tensor? random_key, int part, int parts, Tensor gradient, "
    "Tensor output, Tensor tape, bool needs_score_gradient) -> (Tensor, Tensor, Tensor, Tensor)",
    &fused_attention_backward_kernel);

// Turns libtorch's operator for the CPU, or its backward, into Millrace's.
void replace_cpu_flash_attention(GraphNode& node) {
  const bool is_backward = is_fused_attention_backward(node.op);
  const GraphList old = node.arguments;
  const std::size_t query = is_backward ? 1 : 0;
  const std::size_t options = old.size() - 4;  // dropout_p, is_causal, attn_mask, scale
  node = make_node("millrace::attention",
                   {old[query], old[query + 1], old[query + 2], old[options + 2], GraphArgument(),
                    old[options + 1], old[options + 3], "flash", old[options]},
                   node.outputs);
  if (is_backward) {
    node.op = "millrace::attention_backward";
    node.arguments.insert(node.arguments.end(), {old[0], old[4], old[5], GraphArgument(false)});
    node.outputs.emplace_back();
  }
}

ValueSet values_used_only_as_masks(LayerGraphs& layer) {
  const auto is_mask = [](const ValueUse& use) {
    return use.is(kFusedAttention, AttentionCall::kMask) ||
           use.is(kFusedAttentionBackward, AttentionCall::kMask);
  };
  const UseDefIndex index(layer, Casts::kTransparent);
  ValueSet masks;
  for (const GraphNode& node : layer.forward.nodes) {
    if (node.outputs.size() == 1) {
      const std::vector<ValueUse>& uses = index.uses(node.outputs[0]);
      if (!uses.empty() && std::ranges::all_of(uses, is_mask)) {
        masks.insert(node.outputs[0]);
      }
    }
  }
  return masks;
}

}  // namespace

// Replaces libtorch's attention for the CPU, which no device has.
void replace_cpu_attention(LoweredLayer& layer) {
  for (GraphNode* node : all_nodes(layer)) {
    if (is_fused_attention(node->op) || is_fused_attention_backward(node->op)) {
      replace_cpu_flash_attention(*node);
    }
  }
}

// Fuses each attention whose log-sum-exp only its backward operator reads.
void use_fused_attention(LoweredLayer& layer) {
  const UseDefIndex index(layer, Casts::kTransparent);
  for (GraphNode* node : all_nodes(layer)) {
    if (node->op != "millrace::attention" || node->outputs.size() != 2) {
      continue;
    }
    const std::vector<ValueUse>& uses = index.uses(node->outputs[1]);
    if (uses.empty()) {
      node->op = kFusedAttention;
      node->arguments.emplace_back(false);
    } else if (uses.size() == 1 &&
               uses[0].is("millrace::attention_backward", AttentionCall::kLogSums)) {
      node->op = kFusedAttention;
      node->arguments.push_back(uses[0].node->arguments.back());
      uses[0].node->op = kFusedAttentionBackward;
    }
  }
}

// Moves each mask that depends only on the layer's inputs out of the forward graph, so that the
// executor can replace a causal one by causal_mask_tag(); see exec/batch_mask.h.
void take_batch_masks(LoweredLayer& layer) {
  const ValueSet inputs(layer.inputs.begin(),
                        layer.inputs.end() - static_cast<std::ptrdiff_t>(layer.num_row_inputs));
  const auto is_aten = [](const GraphNode& node) { return node.op.starts_with("aten::"); };
  for (const GraphValue mask : values_used_only_as_masks(layer)) {
    Graph graph{layer.forward.nodes, GraphValues(1, mask)};
    std::erase_if(graph.nodes, [](const GraphNode& node) { return node.outputs.empty(); });
    graph = without_unused_nodes(std::move(graph), {});
    if (std::ranges::includes(inputs, free_values(graph)) &&
        std::ranges::all_of(graph.nodes, is_aten)) {
      layer.batch_masks.push_back(graph);
      std::erase_if(layer.forward.nodes,
                    [&graph](const GraphNode& node) { return node.outputs == graph.outputs; });
      prune_layer(layer);
    }
  }
}

const at::Tensor& open_mask_tag() {
  static const at::Tensor tag = at::empty({0, 0, 0, 0, 0, 0}, at::kBool);
  return tag;
}

const at::Tensor& causal_mask_tag() {
  static const at::Tensor tag = at::empty({0, 0, 0, 0, 0}, at::kBool);  // no mask has this rank
  return tag;
}

}  // namespace millrace::internal
