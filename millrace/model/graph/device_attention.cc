// PyTorch's fused attention for the CPU, which converted graphs call, in operators that every
// device has. As in the fused kernel, the backward pass recomputes the probabilities from their
// log-sum-exp, so no [T, S] matrix is saved.
//
// Queries are [B, H, T, D]. Keys and values are [B, K, S, D], where K divides H.
#include <cmath>
#include <limits>
#include <optional>

#include "millrace/model/graph/operator_table.h"

namespace millrace {
namespace {

constexpr double kMaskedScore = -std::numeric_limits<double>::infinity();

// The arguments that both operators have.
struct AttentionCall {
  // `first` and `options` are the places of the query and of dropout_p.
  AttentionCall(const KernelCall& call, std::size_t first, std::size_t options)
      : query(call.tensor(first)),
        key_heads(call.tensor(first + 1).size(1)),
        key(per_query_head(call.tensor(first + 1))),
        value(per_query_head(call.tensor(first + 2))),
        is_causal(call.arguments[options + 1].toBool()),
        mask(call.arguments[options + 2].toOptional<at::Tensor>().value_or(at::Tensor())),
        scale(call.arguments[options + 3].toOptional<double>().value_or(
            1 / std::sqrt(static_cast<double>(query.size(3))))) {
    TORCH_CHECK(call.arguments[options].toDouble() == 0, "expected no dropout");
  }

  at::Tensor per_query_head(const at::Tensor& tensor) const {
    return key_heads == query.size(1) ? tensor
                                      : tensor.repeat_interleave(query.size(1) / key_heads, 1);
  }
  at::Tensor per_key_head(const at::Tensor& gradient) const {
    return key_heads == query.size(1) ? gradient : gradient.unflatten(1, {key_heads, -1}).sum(2);
  }

  // In float32 at least.
  at::Tensor scores() const {
    at::Tensor all = query.matmul(key.transpose(2, 3));
    all = all.to(c10::promoteTypes(all.scalar_type(), at::kFloat)).mul_(scale);
    if (mask.defined()) {
      all.add_(mask);
    }
    if (is_causal) {
      const at::Tensor ones = all.new_ones(all.sizes().slice(2), all.options().dtype(at::kBool));
      all.masked_fill_(ones.triu(1), kMaskedScore);
    }
    return all;
  }

  at::Tensor query;
  int64_t key_heads;
  at::Tensor key;
  at::Tensor value;
  bool is_causal;
  at::Tensor mask;
  double scale;
};

// Returns the output and the log-sum-exp. A query that may attend to nothing gets zeros.
Tensors attention_on_device(const KernelCall& call) {
  const AttentionCall attention(call, 0, 3);
  const at::Tensor scores = attention.scores();
  at::Tensor log_sum = scores.logsumexp(3);
  log_sum.masked_fill_(log_sum.eq(kMaskedScore), 0);
  return {scores.sub_(log_sum.unsqueeze(3)).exp_().type_as(attention.value).matmul(attention.value),
          log_sum};
}

// Returns the gradients of query, key and value.
Tensors attention_backward_on_device(const KernelCall& call) {
  const AttentionCall attention(call, 1, 6);
  const at::Tensor& grad = call.tensor(0);
  const at::Tensor probabilities = attention.scores().sub_(call.tensor(5).unsqueeze(3)).exp_();
  const at::Tensor score_grad = grad.matmul(attention.value.transpose(2, 3))
                                    .sub_(grad.mul(call.tensor(4)).sum(3, /*keepdim=*/true))
                                    .mul_(probabilities)
                                    .mul_(attention.scale);
  return {score_grad.matmul(attention.key),
          attention.per_key_head(score_grad.transpose(2, 3).matmul(attention.query)),
          attention.per_key_head(probabilities.type_as(grad).transpose(2, 3).matmul(grad))};
}

const DeviceKernel kAttentionOnDevice("aten::_scaled_dot_product_flash_attention_for_cpu",
                                      &attention_on_device);
const DeviceKernel kAttentionBackwardOnDevice(
    "aten::_scaled_dot_product_flash_attention_for_cpu_backward", &attention_backward_on_device);

}  // namespace
}  // namespace millrace
