// The operators that converted graphs need beside libtorch's (docs/model-folder.md).
#include "millrace/model/ops/operators.h"

#include <ATen/Context.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/grad_mode.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/gru.h>
#include <ATen/ops/lstm.h>
#include <ATen/ops/rnn_relu.h>
#include <ATen/ops/rnn_tanh.h>
#include <c10/util/accumulate.h>
#include <torch/library.h>

#include <string>

#include "millrace/model/intra_op.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/layer.h"
#include "millrace/model/ops/random_words.h"

namespace millrace {
namespace {

at::Tensor keyed_uniform(at::IntArrayRef size, int64_t batch_dim, int64_t site,
                         const at::Tensor& key) {
  return internal::uniform_on(at::kCPU, size, batch_dim, site, key);
}

// Of a sequence in one part. See model/transforms/tiled_layer for several.
at::Tensor sum_over_one_part(const at::Tensor& term) { return term.clone(); }

Tensors uniform_on_device(const KernelCall& call) {
  return {internal::uniform_on(call.context.device(), call.arguments[0].toIntVector(),
                               call.integer(1), call.integer(2), call.tensor(3))};
}

const DeviceKernel kUniformOnDevice("millrace::uniform", &uniform_on_device);

// Reads the flag on the host, because an assertion on a GPU would end the process.
Tensors assert_on_device(const KernelCall& call) {
  TORCH_CHECK(call.tensor(0).cpu().is_nonzero(), call.arguments[1].toStringRef());
  return {call.tensor(2)};
}

const DeviceKernel kAssertOnDevice("aten::_functional_assert_async.msg", &assert_on_device);

// Graphs count floating-point numbers, because the CPU's kernel takes no others. In deterministic
// mode a GPU refuses those, so it adds up the indices of their bins.
Tensors histogram_on_device(const KernelCall& call) {
  const at::Tensor values = call.tensor(0).flatten();
  const int64_t bins = call.integer(1);
  const double low = call.arguments[2].toScalar().toDouble();
  const double high = call.arguments[3].toScalar().toDouble();
  if (!at::globalContext().deterministicAlgorithms() || low >= high) {
    return {values.histc(bins, call.arguments[2].toScalar(), call.arguments[3].toScalar())};
  }
  const at::Tensor is_inside = values.ge(low).logical_and_(values.le(high));
  const at::Tensor bin =
      values.sub(low).mul_(bins).div_(high - low).to(at::kLong).clamp_(0, bins - 1);
  return {bin.new_zeros({bins}).index_add_(0, bin, is_inside.to(at::kLong)).to(values.dtype())};
}

const DeviceKernel kHistogramOnDevice("aten::histc", &histogram_on_device);

// cuDNN warns at every call that it copies weights which do not lie in its own layout.
class IgnoredWarnings final : public c10::WarningHandler {
 public:
  void process(const c10::Warning& /*warning*/) override {}
};

Tensors recurrent_layer(const std::string& mode, const at::Tensor& input, at::TensorList state,
                        at::TensorList weights, bool has_biases, bool bidirectional) {
  IgnoredWarnings ignored;
  const c10::WarningUtils::WarningHandlerGuard quiet(&ignored);
  const bool train = at::GradMode::is_enabled();
  TORCH_CHECK(state.size() == (mode == "lstm" ? 2U : 1U), "wrong number of state tensors");
  if (mode == "lstm") {
    const auto [output, h, c] =
        at::lstm(input, state, weights, has_biases, 1, 0, train, bidirectional, false);
    return {output.contiguous(), h.contiguous(), c.contiguous()};
  }
  TORCH_CHECK(mode == "gru" || mode == "rnn_tanh" || mode == "rnn_relu", "unknown mode ", mode);
  const auto [output, h] =
      mode == "gru"
          ? at::gru(input, state[0], weights, has_biases, 1, 0, train, bidirectional, false)
      : mode == "rnn_tanh"
          ? at::rnn_tanh(input, state[0], weights, has_biases, 1, 0, train, bidirectional, false)
          : at::rnn_relu(input, state[0], weights, has_biases, 1, 0, train, bidirectional, false);
  return {output.contiguous(), h.contiguous()};
}

Tensors recurrent_forward(const std::string& mode, const at::Tensor& input, at::TensorList state,
                          at::TensorList weights, bool has_biases, bool bidirectional) {
  const at::NoGradGuard no_grad;
  return recurrent_layer(mode, input, state, weights, has_biases, bidirectional);
}

// Tracing would unroll the backward pass to one length, so autograd derives it at run time.
Tensors recurrent_backward(const std::string& mode, const at::Tensor& input, at::TensorList state,
                           at::TensorList weights, bool has_biases, bool bidirectional,
                           at::TensorList gradients) {
  const internal::RecurrentCall call{mode,          input,      state.vec(),
                                     weights.vec(), has_biases, bidirectional};
  Tensors result = call.record().differentiate(gradients);
  for (at::Tensor& gradient : result) {
    gradient = gradient.clone(at::MemoryFormat::Contiguous);  // the two biases share theirs
  }
  return result;
}

}  // namespace

Tensors internal::RecurrentCall::operands() const {
  Tensors all = {input};
  all.insert(all.end(), state.begin(), state.end());
  all.insert(all.end(), weights.begin(), weights.end());
  return all;
}

Tensors internal::RecurrentCall::forward() const {
  return recurrent_forward(mode, input, state, weights, has_biases, bidirectional);
}

internal::Tape internal::RecurrentCall::record() const {
  const auto run = [this](at::TensorList all) {
    return recurrent_layer(mode, all[0], all.slice(1, state.size()), all.slice(1 + state.size()),
                           has_biases, bidirectional);
  };
  return {operands(), run};
}

kernels::UniformDraws internal::uniform_draws(at::IntArrayRef size, int64_t batch_dim, int64_t site,
                                              const at::Tensor& key) {
  at::detail::check_size_nonnegative(size);
  at::detail::computeStorageNbytesContiguous(size, sizeof(float));  // rejects an overflow
  TORCH_CHECK(key.is_cpu() && key.dim() == 1 && key.numel() == 4 && key.is_contiguous(),
              "expected a key of 4");
  TORCH_CHECK(batch_dim >= -1 && batch_dim < std::ssize(size), "batch_dim is out of range");
  const int64_t* parts = key.const_data_ptr<int64_t>();
  const RandomKey of_site = RandomKey(static_cast<uint64_t>(parts[0]))
                                .with("draw")
                                .with(static_cast<uint64_t>(parts[1]))
                                .with(static_cast<uint64_t>(site));
  const int64_t elements = c10::multiply_integers(size);
  if (batch_dim < 0 || elements == 0) {
    return {of_site, elements};
  }
  const int64_t samples = parts[3];
  const auto dim = static_cast<std::size_t>(batch_dim);
  TORCH_CHECK(samples > 0 && size[dim] % samples == 0, "batch_dim is no multiple of the batch");
  const int64_t rows = c10::multiply_integers(size.slice(0, dim));
  return {of_site, elements / rows / samples, rows, parts[2], samples};
}

at::Tensor internal::uniform_on(at::Device device, at::IntArrayRef size, int64_t batch_dim,
                                int64_t site, const at::Tensor& key) {
  const kernels::UniformDraws draws = uniform_draws(size, batch_dim, site, key);
  if (!device.is_cpu()) {
    return RandomWords(draws, device).uniform().view(size);
  }
  at::Tensor result = at::empty(size, at::kFloat);
  float* out = result.data_ptr<float>();
  kernels::for_ranges(intra_op_threads(), {result.numel(), kernels::kElementFlops},
                      [&](kernels::WorkRange range) {
                        kernels::fill_uniform(draws, range.first, range.count, out + range.first);
                      });
  return result;
}

TORCH_LIBRARY(millrace, library) {
  // A library's kernel that treats each row by itself. Only Python can call it, so the package
  // implements it (_convert/capture/row_kernels.py). Workers need the schema to load a model.
  library.def(
      "row_kernel(Tensor[] written, Tensor[] read, Tensor[] gradients, str kernel, str options) -> "
      "Tensor[]");
  library.def("uniform(SymInt[] size, int batch_dim, int site, Tensor key) -> Tensor");
  library.def("sum_over_parts(Tensor term) -> Tensor");
  library.def(
      "rnn(str mode, Tensor input, Tensor[] state, Tensor[] weights, bool has_biases, "
      "bool bidirectional) -> Tensor[]");
  library.def(
      "rnn_backward(str mode, Tensor input, Tensor[] state, Tensor[] weights, bool has_biases, "
      "bool bidirectional, Tensor[] gradients) -> Tensor[]");
}

TORCH_LIBRARY_IMPL(millrace, CompositeExplicitAutograd, library) {
  library.impl("uniform", &keyed_uniform);
  library.impl("sum_over_parts", &sum_over_one_part);
  library.impl("rnn", &recurrent_forward);
  library.impl("rnn_backward", &recurrent_backward);
}

}  // namespace millrace
