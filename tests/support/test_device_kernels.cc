#include "tests/support/test_device_kernels.h"

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/SDPBackend.h>
#include <ATen/native/transformers/attention.h>
#include <ATen/ops/_safe_softmax.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/ones.h>
#include <torch/library.h>

#include <cmath>
#include <limits>
#include <optional>
#include <tuple>
#include <utility>
#include <vector>

#include "tests/support/test_device.h"

namespace millrace::testing {
namespace {

using MaybeTensor = std::optional<at::Tensor>;
using ThreeTensors = std::tuple<at::Tensor, at::Tensor, at::Tensor>;

bool is_given(const MaybeTensor& tensor) { return tensor.has_value() && tensor->defined(); }

int64_t choose_attention(const at::Tensor& query, const at::Tensor& key,
                         const at::Tensor& /*value*/, const MaybeTensor& mask, double /*dropout*/,
                         bool is_causal, std::optional<double> /*scale*/, bool enable_gqa) {
  TORCH_CHECK(!is_causal || !is_given(mask), "test device: both a mask and is_causal");
  const bool fits = query.dim() == 4 && query.size(3) % 2 == 0 && query.stride(3) == 1 &&
                    (query.size(1) == key.size(1) || (enable_gqa && !is_given(mask)));
  return static_cast<int64_t>(fits ? at::SDPBackend::overrideable : at::SDPBackend::math);
}

// In float64, on the host.
struct HostAttention {
  // `operands` are the query, the key, the value and the additive mask.
  HostAttention(c10::ArrayRef<c10::IValue> operands, bool is_causal, const c10::IValue& given_scale)
      : query(operands[0].toTensor().to(at::kDouble)),
        group(query.size(1) / operands[1].toTensor().size(1)),
        key(operands[1].toTensor().to(at::kDouble).repeat_interleave(group, 1)),
        value(operands[2].toTensor().to(at::kDouble).repeat_interleave(group, 1)),
        scale(given_scale.isNone() ? 1 / std::sqrt(static_cast<double>(query.size(3)))
                                   : given_scale.toDouble()),
        is_masked(operands[3].isTensor() && operands[3].toTensor().defined()) {
    const at::Tensor scores = query.matmul(key.mT()).mul(scale);
    if (is_masked) {
      TORCH_CHECK(operands[3].toTensor().scalar_type() == operands[0].toTensor().scalar_type(),
                  "test device: the mask must have the query's dtype");
      scores.add_(operands[3].toTensor());
    }
    if (is_causal) {
      scores.masked_fill_(at::ones(scores.sizes().slice(2), at::kBool).triu(1),
                          -std::numeric_limits<double>::infinity());
    }
    probabilities = at::_safe_softmax(scores, 3);
  }

  at::Tensor dropout_factors(double p, const at::Tensor& seed) const {
    const at::Generator generator =
        at::detail::createCPUGenerator(static_cast<uint64_t>(seed.item<int64_t>()));
    return at::empty(probabilities.sizes(), at::kDouble)
        .uniform_(0, 1, generator)
        .ge_(p)
        .div_(1 - p);
  }
  at::Tensor per_key_head(const at::Tensor& gradient) const {
    return gradient.unflatten(1, {-1, group}).sum(2);
  }

  at::Tensor query;
  int64_t group;
  at::Tensor key;
  at::Tensor value;
  double scale;
  bool is_masked;
  at::Tensor probabilities;
};

void attention_on_host(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const torch::jit::Stack given = torch::jit::pop(*stack, op.schema().arguments().size());
  const double dropout = given[4].toDouble();
  const HostAttention attention(given, given[5].toBool(), given[7]);
  const at::Tensor seed = at::ones({1}, at::kLong);
  if (dropout > 0) {
    seed.random_(at::globalContext().defaultGenerator(test_device()));
  }
  const at::Tensor output = attention.probabilities.mul(attention.dropout_factors(dropout, seed))
                                .matmul(attention.value)
                                .type_as(given[0].toTensor());
  const at::Tensor unused = at::ones({1});
  torch::jit::push(*stack, output, unused, unused, unused, attention.query.size(2),
                   attention.key.size(2), seed, unused, unused);
}

void attention_backward_on_host(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const torch::jit::Stack given = torch::jit::pop(*stack, op.schema().arguments().size());
  const HostAttention attention(c10::ArrayRef<c10::IValue>(given).slice(1), given[13].toBool(),
                                given[16]);
  const at::Tensor gradient = given[0].toTensor().to(at::kDouble);
  const at::Tensor factors = attention.dropout_factors(given[12].toDouble(), given[14].toTensor());
  const at::Tensor& p = attention.probabilities;
  const at::Tensor of_p = gradient.matmul(attention.value.mT()).mul(factors);
  const at::Tensor of_scores = p.mul(of_p.sub(p.mul(of_p).sum(3, /*keepdim=*/true)));
  const at::Tensor scaled = of_scores.mul(attention.scale);
  const at::Tensor& like = given[1].toTensor();
  torch::jit::push(*stack, scaled.matmul(attention.key).type_as(like),
                   attention.per_key_head(scaled.mT().matmul(attention.query)).type_as(like),
                   attention.per_key_head(p.mul(factors).mT().matmul(gradient)).type_as(like),
                   given[5].toListRef()[3].toBool() ? of_scores.type_as(like) : at::Tensor());
}

// Returns the new hidden and cell states, and the activated gates.
ThreeTensors lstm_cell(const at::Tensor& input_gates, const at::Tensor& hidden_gates,
                       const at::Tensor& cell, const MaybeTensor& input_bias,
                       const MaybeTensor& hidden_bias) {
  const at::Tensor sum = input_gates.add(hidden_gates);
  if (is_given(input_bias)) {
    sum.add_(*input_bias).add_(*hidden_bias);
  }
  const std::vector<at::Tensor> parts = sum.chunk(4, 1);
  const at::Tensor i = parts[0].sigmoid();
  const at::Tensor f = parts[1].sigmoid();
  const at::Tensor g = parts[2].tanh();
  const at::Tensor o = parts[3].sigmoid();
  const at::Tensor next = f.mul(cell).addcmul(i, g);
  return {o.mul(next.tanh()), next, at::cat({i, f, g, o}, 1)};
}

// Returns the gradients of the gates, the old cell state and a bias.
ThreeTensors lstm_cell_backward(const MaybeTensor& of_hidden, const MaybeTensor& of_next,
                                const at::Tensor& cell, const at::Tensor& next,
                                const at::Tensor& gates, bool has_bias) {
  const auto or_zero = [&cell](const MaybeTensor& gradient) {
    return is_given(gradient) ? *gradient : cell.new_zeros(cell.sizes());
  };
  const auto sigmoid_slope = [](const at::Tensor& y) { return y.sub(y.square()); };
  const auto tanh_slope = [](const at::Tensor& y) { return y.square().neg().add(1); };
  const std::vector<at::Tensor> ifgo = gates.chunk(4, 1);
  const at::Tensor dh = or_zero(of_hidden);
  const at::Tensor dc = or_zero(of_next).addcmul(dh.mul(ifgo[3]), tanh_slope(next.tanh()));
  const at::Tensor of_gates = at::cat(
      {dc.mul(ifgo[2]).mul(sigmoid_slope(ifgo[0])), dc.mul(cell).mul(sigmoid_slope(ifgo[1])),
       dc.mul(ifgo[0]).mul(tanh_slope(ifgo[2])), dh.mul(next.tanh()).mul(sigmoid_slope(ifgo[3]))},
      1);
  return {of_gates, dc.mul(ifgo[1]), has_bias ? of_gates.sum(0) : at::Tensor()};
}

// As on CUDA, it takes the probability of keeping, and the mask has bytes.
std::tuple<at::Tensor, at::Tensor> dropout_on_host(const at::Tensor& self, double keep,
                                                   std::optional<at::Generator> generator) {
  const at::Tensor mask = at::empty(self.sizes()).uniform_(0, 1, std::move(generator)).lt(keep);
  return {self.mul(mask).mul(1 / keep), mask.to(at::kByte)};
}

}  // namespace

void register_fused_kernels() {
  constexpr const char* kAttention = "_scaled_dot_product_fused_attention_overrideable";
  constexpr const char* kBackward = "_scaled_dot_product_fused_attention_overrideable_backward";
  // The device runs an operator by its kernel for the CPU, where libtorch never calls these.
  static torch::Library host(torch::Library::IMPL, "aten", c10::DispatchKey::CPU, __FILE__,
                             __LINE__);
  host.impl(kAttention, torch::CppFunction::makeFromBoxedFunction<&attention_on_host>());
  host.impl(kBackward, torch::CppFunction::makeFromBoxedFunction<&attention_backward_on_host>());
  host.impl("_fused_dropout", &dropout_on_host);
  host.impl("_thnn_fused_lstm_cell", &lstm_cell);
  host.impl("_thnn_fused_lstm_cell_backward_impl", &lstm_cell_backward);

  static torch::Library device(torch::Library::IMPL, "aten", c10::DispatchKey::PrivateUse1,
                               __FILE__, __LINE__);
  device.impl("_fused_sdp_choice", &choose_attention);
  at::native::_fused_sdp_choice_stub.set_privateuse1_dispatch_ptr(&choose_attention);
  for (const char* name : {kAttention, kBackward, "_foreach_add_.List", "native_layer_norm"}) {
    device.impl(name, torch::CppFunction::makeFromBoxedFunction<&run_on_test_device>());
  }
}

}  // namespace millrace::testing
