// Attention in libtorch's operators, for every dtype and device. As in the CPU kernel, the backward
// pass recomputes the probabilities, so no [T, S] matrix is saved.
#include "millrace/model/ops/attention.h"

#include <ATen/ExpandUtils.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/_scaled_dot_product_flash_attention_for_cpu.h>
#include <ATen/ops/_scaled_dot_product_flash_attention_for_cpu_backward.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/stack.h>
#include <torch/library.h>

#include <cmath>
#include <limits>
#include <optional>
#include <string>

#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ops/cpu/tensors.h"
#include "millrace/model/ops/operators.h"

namespace millrace::internal {
namespace {

constexpr double kMaskedScore = -std::numeric_limits<double>::infinity();

double attention_scale(const c10::IValue& given, const at::Tensor& query) {
  return given.isNone() ? 1 / std::sqrt(static_cast<double>(query.size(-1))) : given.toDouble();
}

kernels::AttentionSoftmax attention_softmax(const std::string& name) {
  using enum kernels::AttentionSoftmax;
  TORCH_CHECK(name == "safe" || name == "plain" || name == "flash", "unknown softmax ", name);
  return name == "safe" ? kSafe : name == "plain" ? kPlain : kFlash;
}

// Zeroes the dead queries' rows of a [B, H, T, any] tensor.
void clear_dead_queries(const AttentionCall& call, const at::Tensor& rows) {
  if (call.live_queries.defined()) {
    rows.masked_fill_(call.live_queries.logical_not().unsqueeze(1).unsqueeze(3), 0);
  }
}

// The draws of dropout for the call's scores, on the device of its queries.
at::Tensor score_draws(const AttentionCall& call) {
  const auto [batch, heads, queries, keys] = call.score_sizes();
  if (!call.block) {
    return uniform_on(call.query.device(), call.draw_sizes(), call.batch_dim, call.site,
                      call.random_key)
        .narrow(1, call.part * heads, heads);
  }
  const auto [length, first_query, first_key] = *call.block;
  const kernels::UniformDraws draws =
      uniform_draws(call.draw_sizes(), call.batch_dim, call.site, call.random_key);
  const at::Tensor drawn = at::empty(call.score_sizes(), at::kFloat);
  for (int64_t row = 0; row < batch * heads * queries; ++row) {
    const int64_t of_whole = row / queries * length + first_query + row % queries;
    kernels::fill_uniform(draws, of_whole * length + first_key, keys,
                          drawn.data_ptr<float>() + row * keys);
  }
  return drawn.to(call.query.device());
}

class UnfusedAttention {
 public:
  explicit UnfusedAttention(const AttentionCall& call)
      : call_(call),
        group_(call.query.size(1) / call.key.size(1)),
        query_(call.query.mul(call.scale)),
        key_(per_query_head(call.key)),
        value_(per_query_head(call.value)) {
    if (call.block && call.is_backward()) {
      probabilities_ =
          scores().sub_(call.log_sums.narrow(3, 0, 1)).sub_(call.log_sums.narrow(3, 1, 1)).exp_();
    } else {
      normalize(scores());
    }
    clear_dead_queries(call, probabilities_);
    if (call.keep < 1) {
      kept_ = score_draws(call).lt(call.keep);
    }
  }

  Tensors forward() const { return {weights().matmul(value_), log_sums_}; }

  Tensors backward() const {
    const at::Tensor& gradient = call_.gradient;
    const at::Tensor of_scores =
        dropped(gradient.matmul(value_.transpose(2, 3)).type_as(probabilities_))
            .mul_(probabilities_);
    const at::Tensor terms = call_.block ? gradient.mul(call_.output) : of_scores;
    of_scores.sub_(probabilities_.mul(terms.sum(3, /*keepdim=*/true)));
    const at::Tensor rounded = of_scores.type_as(gradient);
    return {rounded.matmul(key_).mul_(call_.scale),
            per_key_head(rounded.transpose(2, 3).matmul(query_)),
            per_key_head(weights().transpose(2, 3).matmul(gradient)),
            call_.needs_score_gradient ? rounded : at::Tensor()};
  }

 private:
  void normalize(const at::Tensor& all) {
    log_sums_ = all.logsumexp(3);
    const at::Tensor is_empty = log_sums_.eq(kMaskedScore).unsqueeze(3);
    if (call_.block) {
      const at::Tensor largest = all.amax(3, /*keepdim=*/true);
      log_sums_ = at::stack({largest.squeeze(3), all.sub(largest).logsumexp(3)}, 3);
    }
    log_sums_.masked_fill_(call_.block ? is_empty : is_empty.squeeze(3), 0);
    probabilities_ = all.softmax(3);
    if (call_.softmax != kernels::AttentionSoftmax::kPlain) {
      probabilities_.masked_fill_(is_empty, 0);
    }
  }

  at::Tensor per_query_head(const at::Tensor& tensor) const {
    return group_ == 1 ? tensor : tensor.repeat_interleave(group_, 1);
  }
  at::Tensor per_key_head(const at::Tensor& gradient) const {
    return group_ == 1 ? gradient : gradient.unflatten(1, {call_.key.size(1), group_}).sum(2);
  }
  at::Tensor dropped(const at::Tensor& tensor) const {
    return kept_.defined() ? tensor.mul(kept_).div_(call_.keep) : tensor;
  }
  at::Tensor weights() const { return dropped(probabilities_).type_as(value_); }

  // In float32 at least.
  at::Tensor scores() const {
    at::Tensor all = query_.matmul(key_.transpose(2, 3));
    all = all.to(c10::promoteTypes(all.scalar_type(), at::kFloat));
    if (call_.has_boolean_mask()) {
      all.masked_fill_(call_.mask.logical_not(), kMaskedScore);
    } else if (call_.mask.defined()) {
      all.add_(call_.mask);
    }
    if (call_.is_causal) {
      const at::Tensor ones = all.new_ones(all.sizes().slice(2), all.options().dtype(at::kBool));
      all.masked_fill_(ones.triu(1), kMaskedScore);
    }
    return all;
  }

  const AttentionCall& call_;
  int64_t group_;
  at::Tensor query_;  // scaled first, so that float16 scores do not overflow
  at::Tensor key_;
  at::Tensor value_;
  at::Tensor log_sums_;
  at::Tensor probabilities_;
  at::Tensor kept_;
};

bool suits_libtorch_flash(const AttentionCall& call) {
  return call.softmax == kernels::AttentionSoftmax::kFlash && call.query.is_cpu() &&
         call.keep == 1 && !call.needs_score_gradient && call.key.is_same_size(call.value) &&
         call.query.numel() > 0 && call.key.numel() > 0;
}

Tensors libtorch_flash(AttentionCall call) {
  call.make_rows_contiguous();
  std::optional<at::Tensor> mask;
  if (call.has_boolean_mask()) {
    mask = call.query.new_full(call.mask.sizes(), kMaskedScore).masked_fill_(call.mask, 0);
  } else if (call.mask.defined()) {
    mask = call.mask;
  }
  if (call.is_backward()) {
    if (call.live_queries.defined()) {
      call.gradient = call.gradient.clone();
      clear_dead_queries(call, call.gradient);
    }
    const auto [query, key, value] = at::_scaled_dot_product_flash_attention_for_cpu_backward(
        call.gradient, call.query, call.key, call.value, call.output, call.log_sums, 0,
        call.is_causal, mask, call.scale);
    return {query, key, value};
  }
  const auto [output, log_sums] = at::_scaled_dot_product_flash_attention_for_cpu(
      call.query, call.key, call.value, 0, call.is_causal, mask, call.scale);
  clear_dead_queries(call, output);
  return {output, log_sums};
}

Tensors composite_attention(const AttentionCall& call) {
  call.check();
  Tensors results = suits_libtorch_flash(call) ? libtorch_flash(call) : unfused_attention(call);
  results.resize(call.num_results);
  return results;
}

void boxed_attention(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const std::size_t count = op.schema().arguments().size();
  const Tensors results = composite_attention(read_attention(torch::jit::last(*stack, count)));
  torch::jit::drop(*stack, count);
  stack->insert(stack->end(), results.begin(), results.end());
}

}  // namespace

Tensors unfused_attention(AttentionCall call) {
  // Like the fused kernels that it stands in for, it does not round scores to 16 bits on a device.
  const at::ScalarType dtype = call.query.scalar_type();
  const bool widens = !call.query.is_cpu() && c10::elementSize(dtype) < sizeof(float);
  for (at::Tensor* operand : {&call.query, &call.key, &call.value, &call.gradient}) {
    if (widens && operand->defined()) {
      *operand = operand->to(at::kFloat);
    }
  }
  Tensors results =
      call.is_backward() ? UnfusedAttention(call).backward() : UnfusedAttention(call).forward();
  for (std::size_t i = 0; widens && i < (call.is_backward() ? results.size() : 1); ++i) {
    results[i] = results[i].defined() ? results[i].to(dtype) : results[i];
  }
  return results;
}

void AttentionCall::check() const {
  TORCH_CHECK(is_valid(), "the shapes, masks or dropout options do not fit: query ", query.sizes(),
              ", key ", key.sizes(), ", value ", value.sizes());
}

bool AttentionCall::is_valid() const {
  constexpr int64_t kMostParts = 1 << 16;
  if (query.dim() != 4 || key.dim() != 4 || value.dim() != 4 || key.size(1) == 0) {
    return false;
  }
  const auto has = [this](const at::Tensor& tensor, at::IntArrayRef sizes) {
    return tensor.sizes() == sizes && tensor.device() == query.device();
  };
  const auto [batch, heads, queries, keys] = score_sizes();
  const bool mask_fits = !mask.defined() || (at::is_expandable_to(mask.sizes(), score_sizes()) &&
                                             mask.device() == query.device());
  const bool live_fits = !live_queries.defined() || (has(live_queries, {batch, queries}) &&
                                                     live_queries.scalar_type() == at::kBool);
  const bool dropout_fits =
      keep == 1 || (keep > 0 && keep < 1 && random_key.defined() && batch_dim <= 1 && part >= 0 &&
                    part < parts && parts <= kMostParts);
  const bool saved_fits =
      !is_backward() || (has(output, {batch, heads, queries, value.size(3)}) &&
                         has(gradient, output.sizes()) && has(log_sums, {batch, heads, queries}));
  return heads % key.size(1) == 0 && has(key, {batch, key.size(1), keys, query.size(3)}) &&
         has(value, {batch, key.size(1), keys, value.size(3)}) && mask_fits && live_fits &&
         dropout_fits && saved_fits;
}

std::array<int64_t, 4> AttentionCall::score_sizes() const {
  return {query.size(0), query.size(1), query.size(2), key.size(2)};
}

std::array<int64_t, 4> AttentionCall::draw_sizes() const {
  return {query.size(0), query.size(1) * parts, block ? block->length : query.size(2),
          block ? block->length : key.size(2)};
}

void AttentionCall::make_rows_contiguous() {
  if (mask.defined()) {
    while (mask.dim() < 4) {
      mask = mask.unsqueeze(0);
    }
    mask = mask.expand({-1, -1, -1, key.size(2)});
  }
  for (at::Tensor* tensor : {&query, &key, &value, &mask, &gradient, &output}) {
    if (tensor->defined() && tensor->stride(3) != 1) {
      *tensor = tensor->contiguous();
    }
  }
}

AttentionCall read_attention(c10::ArrayRef<c10::IValue> arguments) {
  using enum AttentionCall::Argument;
  AttentionCall call;
  call.query = arguments[kQuery].toTensor();
  call.key = arguments[kKey].toTensor();
  call.value = arguments[kValue].toTensor();
  call.mask = tensor_or_undefined(arguments[kMask]);
  call.live_queries = tensor_or_undefined(arguments[kLiveQueries]);
  call.is_causal = arguments[kIsCausal].toBool();
  call.scale = attention_scale(arguments[kScale], call.query);
  call.softmax = attention_softmax(arguments[kSoftmax].toStringRef());
  call.keep = 1 - arguments[kDropout].toDouble();
  call.batch_dim = arguments[kBatchDim].toInt();
  call.site = arguments[kSite].toOptional<int64_t>().value_or(0);
  call.random_key = tensor_or_undefined(arguments[kRandomKey]);
  call.part = arguments[kPart].toInt();
  call.parts = arguments[kParts].toInt();
  if (arguments.size() > kGradient) {
    call.gradient = arguments[kGradient].toTensor();
    call.output = arguments[kOutput].toTensor();
    call.log_sums = arguments[kLogSums].toTensor();
    call.needs_score_gradient = arguments[kNeedsScoreGradient].toBool();
    call.num_results = 4;
  }
  return call;
}

AttentionCall read_flash_attention(c10::ArrayRef<c10::IValue> arguments) {
  AttentionCall call;
  const c10::ArrayRef<c10::IValue> options = arguments.slice(arguments.size() - 4);
  if (arguments.size() > 3 + options.size()) {
    call.gradient = arguments[0].toTensor();
    call.output = arguments[4].toTensor();
    call.log_sums = arguments[5].toTensor();
    call.num_results = 3;
    arguments = arguments.slice(1);
  }
  call.query = arguments[0].toTensor();
  call.key = arguments[1].toTensor();
  call.value = arguments[2].toTensor();
  call.keep = 1 - options[0].toDouble();
  call.is_causal = options[1].toBool();
  call.mask = tensor_or_undefined(options[2]);
  call.scale = attention_scale(options[3], call.query);
  return call;
}

TORCH_LIBRARY_FRAGMENT(millrace, library) {
  for (const char* schema :
       {"attention(Tensor query, Tensor key, Tensor value, Tensor? mask, Tensor? live_queries, "
        "bool is_causal, float? scale=None, str softmax='safe', float dropout_p=0., "
        "int batch_dim=-1, int? site=None, Tensor? random_key=None, int part=0, int parts=1) "
        "-> (Tensor, Tensor)",
        "attention_backward(Tensor query, Tensor key, Tensor value, Tensor? mask, "
        "Tensor? live_queries, bool is_causal, float? scale, str softmax, float dropout_p, "
        "int batch_dim, int? site, Tensor? random_key, int part, int parts, Tensor gradient, "
        "Tensor output, Tensor log_sums, bool needs_score_gradient) "
        "-> (Tensor, Tensor, Tensor, Tensor)"}) {
    library.def(schema);
  }
}

TORCH_LIBRARY_IMPL(millrace, CompositeExplicitAutograd, library) {
  for (const char* name : {"attention", "attention_backward"}) {
    library.impl(name, torch::CppFunction::makeFromBoxedFunction<&boxed_attention>());
  }
}

}  // namespace millrace::internal
