// libtorch's fused attention on Millrace's kernel. Tensors are [batch, heads, rows, width].
#include "millrace/kernels/attention.h"

#include <ATen/ExpandUtils.h>
#include <ATen/ops/empty.h>

#include <array>
#include <cmath>
#include <optional>

#include "millrace/kernels/parallel.h"
#include "millrace/model/cpu/tensors.h"
#include "millrace/model/graph/operator_table.h"
#include "millrace/model/intra_op.h"

namespace millrace::internal {
namespace {

bool has_contiguous_rows(const at::Tensor& tensor) {
  return is_cpu_float(tensor, 4) && (tensor.stride(3) == 1 || tensor.size(3) == 1);
}

template <typename Float>
kernels::Heads<Float> heads_of(const at::Tensor& tensor) {
  return {tensor.data_ptr<float>(), tensor.stride(0), tensor.stride(1), tensor.stride(2)};
}

// With the heads of a position side by side, as the linear layers around attention have them.
// Positions come before samples if they do in `like`, as under nn.MultiheadAttention.
at::Tensor new_heads_like(const at::Tensor& like) {
  if (like.stride(2) > like.stride(0) && like.stride(0) > like.stride(1)) {
    return at::empty({like.size(2), like.size(0), like.size(1), like.size(3)}, like.options())
        .permute({1, 2, 0, 3});
  }
  return at::empty({like.size(0), like.size(2), like.size(1), like.size(3)}, like.options())
      .transpose(1, 2);
}

// `first` and `options` are the places of the query and of dropout_p.
std::optional<kernels::Attention> attention_of(const KernelCall& call, std::size_t first,
                                               std::size_t options) {
  const at::Tensor& query = call.tensor(first);
  const at::Tensor& key = call.tensor(first + 1);
  const at::Tensor& value = call.tensor(first + 2);
  if (!has_contiguous_rows(query) || !has_contiguous_rows(key) || !has_contiguous_rows(value) ||
      !key.is_same_size(value) || key.size(0) != query.size(0) || key.size(3) != query.size(3) ||
      query.size(1) % key.size(1) != 0 || call.arguments[options].toDouble() != 0) {
    return std::nullopt;
  }
  kernels::Attention attention{
      .batch = query.size(0),
      .heads = query.size(1),
      .key_heads = key.size(1),
      .queries = query.size(2),
      .keys = key.size(2),
      .width = query.size(3),
      .scale = static_cast<float>(call.arguments[options + 3].toOptional<double>().value_or(
          1 / std::sqrt(static_cast<double>(query.size(3))))),
      .causal = call.arguments[options + 1].toBool(),
      .query = heads_of<const float>(query),
      .key = heads_of<const float>(key),
      .value = heads_of<const float>(value)};
  if (const at::Tensor mask = tensor_or_undefined(call.arguments[options + 2]); mask.defined()) {
    const std::array sizes = {attention.batch, attention.heads, attention.queries, attention.keys};
    if (!at::is_expandable_to(mask.sizes(), sizes) || !has_contiguous_rows(mask.expand(sizes))) {
      return std::nullopt;
    }
    attention.mask = heads_of<const float>(mask.expand(sizes));
  }
  return attention;
}

bool accepts_attention(const KernelCall& call) { return attention_of(call, 0, 3).has_value(); }

Tensors cpu_attention(const KernelCall& call) {
  at::Tensor output = new_heads_like(call.tensor(0));
  at::Tensor log_sums = at::empty(output.sizes().slice(0, 3), output.options());
  kernels::parallel_attention_forward(intra_op_threads(), *attention_of(call, 0, 3),
                                      heads_of<float>(output), log_sums.data_ptr<float>());
  return {std::move(output), std::move(log_sums)};
}

bool accepts_attention_backward(const KernelCall& call) {
  const at::Tensor& query = call.tensor(1);
  const auto is_like_query = [&query](const at::Tensor& tensor) {
    return has_contiguous_rows(tensor) && tensor.is_same_size(query);
  };
  return attention_of(call, 1, 6) && is_like_query(call.tensor(0)) &&
         is_like_query(call.tensor(4)) && is_cpu_float(call.tensor(5)) &&
         call.tensor(5).sizes() == query.sizes().slice(0, 3);
}

Tensors cpu_attention_backward(const KernelCall& call) {
  Tensors results = {new_heads_like(call.tensor(1)), new_heads_like(call.tensor(2)).zero_(),
                     new_heads_like(call.tensor(3)).zero_()};
  kernels::parallel_attention_backward(
      intra_op_threads(), *attention_of(call, 1, 6), heads_of<const float>(call.tensor(4)),
      floats_or_null(call.tensor(5).contiguous()),
      {heads_of<const float>(call.tensor(0)), heads_of<float>(results[0]),
       heads_of<float>(results[1]), heads_of<float>(results[2])});
  return results;
}

const CpuKernel kCpuAttention("aten::_scaled_dot_product_flash_attention_for_cpu",
                              &accepts_attention, &cpu_attention);
const CpuKernel kCpuAttentionBackward("aten::_scaled_dot_product_flash_attention_for_cpu_backward",
                                      &accepts_attention_backward, &cpu_attention_backward);

}  // namespace
}  // namespace millrace::internal
