// millrace::linear_scan and millrace::selective_scan (see kernels/scan.h). They have kernels only
// for the CPU, and conversions for a GPU do not use them. Tensors on a device are copied.
#include "millrace/model/kernels/scan.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>
#include <torch/library.h>

#include <optional>

#include "millrace/model/intra_op.h"
#include "millrace/model/layer.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace::internal {
namespace {

using OptionalTensor = std::optional<at::Tensor>;

// Checks an argument, and returns it in the form that the kernels read. None stays undefined.
at::Tensor scan_operand(const char* name, const OptionalTensor& given, at::IntArrayRef sizes) {
  if (!given || !given->defined()) {
    return {};
  }
  TORCH_CHECK(given->scalar_type() == at::kFloat && given->sizes() == sizes, "a scan's ", name,
              " must be float32 of shape ", sizes, ", not ", given->scalar_type(), " of shape ",
              given->sizes());
  return given->cpu().resolve_neg().contiguous();
}

Tensors on_device_of(const at::Tensor& like, Tensors results) {
  for (at::Tensor& result : results) {
    result = result.to(like.device());
  }
  return results;
}

at::Tensor new_floats(at::IntArrayRef sizes) { return at::empty(sizes, at::kFloat); }

class LinearScanCall {
 public:
  LinearScanCall(const at::Tensor& query, const at::Tensor& key, const at::Tensor& value,
                 const at::Tensor& log_decay, const OptionalTensor& beta,
                 const OptionalTensor& initial_state) {
    TORCH_CHECK(key.dim() == 4 && value.dim() == 4 && log_decay.dim() == 4 && key.numel() > 0 &&
                    value.numel() > 0 && value.size(2) % key.size(2) == 0,
                "a scan needs operands of [batch, tokens, heads, width] that are not empty");
    batch_ = key.size(0);
    s_ = {.tokens = key.size(1),
          .heads = value.size(2),
          .key_heads = key.size(2),
          .key_width = key.size(3),
          .value_width = value.size(3),
          .decay_width = log_decay.size(3) == 1 ? 1 : key.size(3)};
    s_.query = hold("query", query, key.sizes());
    s_.key = hold("key", key, key.sizes());
    s_.value = hold("value", value, per_head(s_.value_width));
    s_.log_decay = hold("log_decay", log_decay, per_head(s_.decay_width));
    s_.beta = hold("beta", beta, {batch_, s_.tokens, s_.heads});
    s_.initial_state = hold("initial_state", initial_state, state_sizes());
  }

  Tensors forward() const {
    Tensors results = {new_floats(per_head(s_.value_width)), new_floats(state_sizes()),
                       new_floats(error_sizes())};
    const kernels::LinearScanResults pointers{
        results[0].data_ptr<float>(), results[1].data_ptr<float>(), results[2].data_ptr<float>()};
    kernels::for_ranges(intra_op_threads(), work(), [&](kernels::WorkRange range) {
      kernels::linear_scan_forward(s_, pointers, range);
    });
    return results;
  }

  Tensors backward(const at::Tensor& errors, const at::Tensor& of_output,
                   const at::Tensor& of_final_state) {
    Tensors results = {new_floats(per_head(s_.key_width)),
                       new_floats(per_head(s_.key_width)),
                       new_floats(per_head(s_.value_width)),
                       new_floats(per_head(s_.decay_width)),
                       at::zeros({batch_, s_.tokens, s_.heads}, at::kFloat),
                       new_floats(state_sizes())};
    const float* saved = hold("errors", errors, error_sizes());
    const kernels::LinearScanGradients gradients{
        hold("gradient", of_output, per_head(s_.value_width)),
        hold("state_gradient", of_final_state, state_sizes()),
        results[0].data_ptr<float>(),
        results[1].data_ptr<float>(),
        results[2].data_ptr<float>(),
        results[3].data_ptr<float>(),
        results[4].data_ptr<float>(),
        results[5].data_ptr<float>()};
    kernels::for_ranges(intra_op_threads(), work(), [&](kernels::WorkRange range) {
      kernels::linear_scan_backward(s_, saved, gradients, range);
    });
    for (std::size_t i = 0; i < 2 && s_.key_heads < s_.heads; ++i) {
      results[i] = results[i].unflatten(2, {s_.key_heads, -1}).sum(3);
    }
    return results;
  }

 private:
  const float* hold(const char* name, const OptionalTensor& given, at::IntArrayRef sizes) {
    return floats_or_null(held_.emplace_back(scan_operand(name, given, sizes)));
  }

  std::vector<int64_t> per_head(int64_t width) const {
    return {batch_, s_.tokens, s_.heads, width};
  }
  std::vector<int64_t> error_sizes() const {
    return per_head(s_.beta != nullptr ? s_.value_width : 0);
  }
  std::vector<int64_t> state_sizes() const {
    return {batch_, s_.heads, s_.key_width, s_.value_width};
  }
  kernels::Work work() const {
    return {batch_ * s_.heads, 8 * static_cast<double>(s_.tokens * s_.key_width * s_.value_width)};
  }

  int64_t batch_ = 0;
  kernels::LinearScan s_;
  Tensors held_;
};

class SelectiveScanCall {
 public:
  SelectiveScanCall(const at::Tensor& query, const at::Tensor& key, const at::Tensor& value,
                    const at::Tensor& step, const at::Tensor& rate) {
    TORCH_CHECK(key.dim() == 3 && value.dim() == 3 && key.numel() > 0 && value.numel() > 0,
                "a scan needs operands of [batch, tokens, width] that are not empty");
    s_ = {.batch = key.size(0),
          .tokens = key.size(1),
          .channels = value.size(2),
          .width = key.size(2)};
    s_.query = hold("query", query, key.sizes());
    s_.key = hold("key", key, key.sizes());
    s_.value = hold("value", value, value_sizes());
    s_.step = hold("step", step, value_sizes());
    s_.rate = hold("rate", rate, {s_.width, s_.channels});
  }

  Tensors forward() const {
    Tensors results = {new_floats(value_sizes()), new_floats(state_sizes())};
    auto* output = results[0].data_ptr<float>();
    auto* final_state = results[1].data_ptr<float>();
    kernels::for_ranges(intra_op_threads(), work(), [&](kernels::WorkRange range) {
      kernels::selective_scan_forward(s_, output, final_state, range);
    });
    return results;
  }

  Tensors backward(const at::Tensor& of_output, const at::Tensor& of_final_state) {
    const kernels::Threads threads = intra_op_threads();
    // Each thread has its own terms for query and key.
    const at::Tensor terms =
        at::zeros({threads.count, 2, s_.batch, s_.tokens, s_.width}, at::kFloat);
    const at::Tensor of_value = new_floats(value_sizes());
    const at::Tensor of_step = new_floats(value_sizes());
    const at::Tensor of_rate = at::zeros({s_.width, s_.channels}, at::kFloat);
    const kernels::SelectiveScanGradients first{
        hold("gradient", of_output, value_sizes()),
        hold("state_gradient", of_final_state, state_sizes()),
        terms.data_ptr<float>(),
        terms.data_ptr<float>() + terms.stride(1),
        of_value.data_ptr<float>(),
        of_step.data_ptr<float>(),
        of_rate.data_ptr<float>()};
    const int64_t thread_stride = terms.stride(0);
    kernels::for_ranges(threads, work(), [&](kernels::WorkRange range) {
      kernels::SelectiveScanGradients own = first;
      own.query += range.index * thread_stride;
      own.key += range.index * thread_stride;
      kernels::selective_scan_backward(s_, own, range);
    });
    return {terms.select(1, 0).sum(0), terms.select(1, 1).sum(0), of_value, of_step, of_rate};
  }

 private:
  const float* hold(const char* name, const at::Tensor& given, at::IntArrayRef sizes) {
    return floats_or_null(held_.emplace_back(scan_operand(name, given, sizes)));
  }

  std::vector<int64_t> value_sizes() const { return {s_.batch, s_.tokens, s_.channels}; }
  std::vector<int64_t> state_sizes() const { return {s_.batch, s_.width, s_.channels}; }
  kernels::Work work() const {
    constexpr int64_t kWidestVector = 16;
    return {s_.channels,
            kernels::kElementFlops * static_cast<double>(s_.batch * s_.tokens * s_.width),
            kWidestVector};
  }

  kernels::SelectiveScan s_;
  Tensors held_;
};

Tensors linear_scan(const at::Tensor& query, const at::Tensor& key, const at::Tensor& value,
                    const at::Tensor& log_decay, const OptionalTensor& beta,
                    const OptionalTensor& initial_state) {
  return on_device_of(value,
                      LinearScanCall(query, key, value, log_decay, beta, initial_state).forward());
}

Tensors linear_scan_gradients(const at::Tensor& query, const at::Tensor& key,
                              const at::Tensor& value, const at::Tensor& log_decay,
                              const OptionalTensor& beta, const OptionalTensor& initial_state,
                              const at::Tensor& errors, const at::Tensor& of_output,
                              const at::Tensor& of_final_state) {
  LinearScanCall call(query, key, value, log_decay, beta, initial_state);
  return on_device_of(value, call.backward(errors, of_output, of_final_state));
}

Tensors selective_scan(const at::Tensor& query, const at::Tensor& key, const at::Tensor& value,
                       const at::Tensor& step, const at::Tensor& rate) {
  return on_device_of(value, SelectiveScanCall(query, key, value, step, rate).forward());
}

Tensors selective_scan_gradients(const at::Tensor& query, const at::Tensor& key,
                                 const at::Tensor& value, const at::Tensor& step,
                                 const at::Tensor& rate, const at::Tensor& of_output,
                                 const at::Tensor& of_final_state) {
  SelectiveScanCall call(query, key, value, step, rate);
  return on_device_of(value, call.backward(of_output, of_final_state));
}

}  // namespace

TORCH_LIBRARY_FRAGMENT(millrace, library) {
  library.def(
      "linear_scan(Tensor query, Tensor key, Tensor value, Tensor log_decay, Tensor? beta, "
      "Tensor? initial_state) -> Tensor[]");
  library.def(
      "linear_scan_backward(Tensor query, Tensor key, Tensor value, Tensor log_decay, "
      "Tensor? beta, Tensor? initial_state, Tensor errors, Tensor gradient, "
      "Tensor state_gradient) -> Tensor[]");
  library.def(
      "selective_scan(Tensor query, Tensor key, Tensor value, Tensor step, Tensor rate) -> "
      "Tensor[]");
  library.def(
      "selective_scan_backward(Tensor query, Tensor key, Tensor value, Tensor step, Tensor rate, "
      "Tensor gradient, Tensor state_gradient) -> Tensor[]");
}

TORCH_LIBRARY_IMPL(millrace, CompositeExplicitAutograd, library) {
  library.impl("linear_scan", &linear_scan);
  library.impl("linear_scan_backward", &linear_scan_gradients);
  library.impl("selective_scan", &selective_scan);
  library.impl("selective_scan_backward", &selective_scan_gradients);
}

}  // namespace millrace::internal
