// The attention operators on Millrace's kernel.
#include "millrace/model/kernels/attention.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>

#include <algorithm>
#include <array>

#include "millrace/model/intra_op.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/kernels/parallel.h"
#include "millrace/model/ops/attention.h"
#include "millrace/model/ops/cpu/tensors.h"
#include "millrace/model/ops/operators.h"

namespace millrace::internal {
namespace {

// Allocates a result with the heads of a position side by side, as linear layers have them.
// Positions come before samples if they do in `like`, as under nn.MultiheadAttention.
at::Tensor new_heads_like(const at::Tensor& like, int64_t width) {
  if (like.stride(2) > like.stride(0) && like.stride(0) > like.stride(1)) {
    return at::empty({like.size(2), like.size(0), like.size(1), width}, like.options())
        .permute({1, 2, 0, 3});
  }
  return at::empty({like.size(0), like.size(2), like.size(1), width}, like.options())
      .transpose(1, 2);
}

// The result points into `call`, whose tensors get the layouts that the kernel needs.
kernels::Attention prepare_attention(AttentionCall& call) {
  call.make_rows_contiguous();
  kernels::Attention attention{.batch = call.query.size(0),
                               .heads = call.query.size(1),
                               .key_heads = call.key.size(1),
                               .queries = call.query.size(2),
                               .keys = call.key.size(2),
                               .width = call.query.size(3),
                               .scale = static_cast<float>(call.scale),
                               .causal = call.is_causal,
                               .query = heads_of<const float>(call.query),
                               .key = heads_of<const float>(call.key),
                               .value = heads_of<const float>(call.value),
                               .value_width = call.value.size(3),
                               .softmax = call.softmax};
  if (call.has_boolean_mask()) {
    attention.visible = heads_of<const bool>(call.mask.expand(call.score_sizes()));
  } else if (call.mask.defined()) {
    attention.mask = heads_of<const float>(call.mask.expand(call.score_sizes()));
  }
  if (call.live_queries.defined()) {
    call.live_queries = call.live_queries.contiguous();
    attention.live_queries = call.live_queries.const_data_ptr<bool>();
  }
  if (call.keep < 1) {
    const AttentionBlock block = call.block.value_or(AttentionBlock{});
    attention.dropout = kernels::AttentionDropout{
        uniform_draws(call.draw_sizes(), call.batch_dim, call.site, call.random_key),
        static_cast<float>(call.keep),
        call.parts * attention.heads,
        call.part * attention.heads,
        block.length,
        block.first_query,
        block.first_key};
  }
  return attention;
}

Tensors cpu_attention_forward(AttentionCall& call) {
  const kernels::Attention attention = prepare_attention(call);
  at::Tensor output = new_heads_like(call.query, attention.value_width);
  at::Tensor log_sums = at::empty(output.sizes().slice(0, 3), output.options());
  kernels::parallel_attention_forward(intra_op_threads(), attention, heads_of<float>(output),
                                      log_sums.data_ptr<float>());
  return {std::move(output), std::move(log_sums)};
}

Tensors cpu_attention_backward(AttentionCall& call) {
  const kernels::Attention attention = prepare_attention(call);
  Tensors results = {
      new_heads_like(call.query, attention.width), new_heads_like(call.key, attention.width),
      new_heads_like(call.value, attention.value_width),
      call.needs_score_gradient ? at::zeros(call.score_sizes(), at::kFloat) : at::Tensor()};
  kernels::parallel_attention_backward(
      intra_op_threads(), attention, heads_of<const float>(call.output),
      floats_or_null(call.log_sums.contiguous()),
      {heads_of<const float>(call.gradient), heads_of<float>(results[0]),
       heads_of<float>(results[1]), heads_of<float>(results[2]), heads_of<float>(results[3])});
  results.resize(call.num_results);
  return results;
}

template <auto kRead>
bool accepts_attention(const KernelCall& kernel_call) {
  const AttentionCall call = kRead(kernel_call.arguments);
  const auto is_readable = [](const at::Tensor& each) {
    return !each.defined() || is_cpu_float(each);
  };
  return std::ranges::all_of(
             Tensors{call.query, call.key, call.value, call.gradient, call.output, call.log_sums},
             is_readable) &&
         (call.has_boolean_mask() || is_readable(call.mask)) && call.is_valid();
}

template <auto kRead>
Tensors cpu_attention(const KernelCall& kernel_call) {
  return kernel_attention(kRead(kernel_call.arguments));
}

template <auto kRead>
CpuKernel attention_kernel(const char* name) {
  return {name, &accepts_attention<kRead>, &cpu_attention<kRead>};
}

[[maybe_unused]] const std::array kCpuAttentionKernels = {
    attention_kernel<&read_attention>("millrace::attention"),
    attention_kernel<&read_attention>("millrace::attention_backward"),
    attention_kernel<&read_flash_attention>("aten::_scaled_dot_product_flash_attention_for_cpu"),
    attention_kernel<&read_flash_attention>(
        "aten::_scaled_dot_product_flash_attention_for_cpu_backward")};

}  // namespace

Tensors kernel_attention(AttentionCall call) {
  return call.is_backward() ? cpu_attention_backward(call) : cpu_attention_forward(call);
}

}  // namespace millrace::internal
