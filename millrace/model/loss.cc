#include "millrace/model/loss.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/sub.h>
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>
#include <vector>

#include "millrace/model/device.h"
#include "millrace/model/internal/device_loss.h"
#include "millrace/model/internal/loss_checks.h"
#include "millrace/model/internal/native.h"
#include "millrace/model/intra_op.h"
#include "millrace/model/kernels/cross_entropy.h"
#include "millrace/model/loss_kernels.h"

namespace millrace {
namespace {

using internal::check_batch_of;
using internal::is_float;
using internal::NativeGuard;
using internal::refuse;

// One row of logits in, its share of the sample's gradient out (unless null).
LossSums cross_entropy_row(const float* row, int64_t classes, int64_t target, double share,
                           float* gradient) {
  const kernels::LogitRow logits{row, classes, target};
  const auto [loss, sums] = kernels::cross_entropy_loss(logits);
  if (gradient != nullptr) {
    kernels::cross_entropy_gradient(logits, sums, share, gradient);
  }
  const bool is_first_top =
      row[target] == sums.top && std::find(row, row + target, sums.top) == row + target;
  return {loss * share, is_first_top && !std::isnan(loss) ? 1 : 0, 0};
}

LossSums cross_entropy_row(const double* row, int64_t classes, int64_t target, double share,
                           double* gradient) {
  int64_t best = 0;
  for (int64_t c = 1; c < classes; ++c) {
    best = row[c] > row[best] ? c : best;
  }
  const double top = row[best];
  double sum = 0;
  for (int64_t c = 0; c < classes; ++c) {
    sum += std::exp(row[c] - top);
  }
  const double log_sum = top + std::log(sum);
  if (gradient != nullptr) {
    for (int64_t c = 0; c < classes; ++c) {
      const double p = std::exp(row[c] - log_sum);
      gradient[c] = (p - (c == target ? 1.0 : 0.0)) * share;
    }
  }
  const double loss = log_sum - row[target];
  return {loss * share, best == target && !std::isnan(loss) ? 1 : 0, 0};
}

void check_classes(const at::Tensor& labels, int64_t classes, int64_t lowest = 0) {
  const int64_t* label = labels.const_data_ptr<int64_t>();
  for (int64_t i = 0, count = labels.numel(); i < count; ++i) {
    if (label[i] < lowest || label[i] >= classes) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("the cross_entropy loss expects targets in [0, {}), found {}; "
                              "the model needs as many outputs as the data has classes",
                              classes, label[i]));
    }
  }
}

bool takes_libtorch(const at::Tensor& logits, CpuKernels setting) {
  return !logits.is_cpu() ||
         (setting == CpuKernels::kLibtorch && logits.scalar_type() == at::kFloat);
}

// The float64 sum, and each label's log-probability. `labels` has a last dimension of size 1.
std::pair<at::Tensor, at::Tensor> cross_entropy_tensors(const at::Tensor& logits,
                                                        const at::Tensor& labels,
                                                        at::Tensor* gradient) {
  const double share = logits.dim() == 3 ? 1.0 / static_cast<double>(logits.size(1)) : 1.0;
  const at::Tensor log_p = logits.log_softmax(-1);
  const at::Tensor of_label = log_p.gather(-1, labels);
  if (gradient != nullptr) {
    *gradient = log_p.exp_().scatter_(-1, labels, of_label.exp().sub_(1)).mul_(share);
  }
  return {of_label.sum(at::kDouble).mul_(-share), of_label};
}

LossSums libtorch_cross_entropy(const at::Tensor& logits, const at::Tensor& host_labels,
                                at::Tensor* gradient) {
  const at::Tensor labels = on_device(host_labels, logits.device()).unsqueeze(-1);
  const auto [sum, of_label] = cross_entropy_tensors(logits, labels, gradient);
  LossSums sums{.loss = sum.item<double>(), .samples = logits.size(0)};
  if (gradient == nullptr || logits.is_cpu()) {  // on a device, counting would cost another wait
    const at::Tensor hits = logits.argmax(-1, /*keepdim=*/true).eq(labels);
    sums.correct = hits.masked_fill_(of_label.isnan(), false).sum().item<int64_t>();
  }
  return sums;
}

LossSums libtorch_node_cross_entropy(const at::Tensor& logits, const at::Tensor& labels,
                                     at::Tensor* gradient) {
  const at::Tensor rows = labels.ge(0).nonzero().flatten();
  at::Tensor of_rows;
  const LossSums sums =
      libtorch_cross_entropy(logits.index_select(0, rows), labels.index_select(0, rows),
                             gradient == nullptr ? nullptr : &of_rows);
  if (gradient != nullptr) {
    *gradient = logits.new_zeros(logits.sizes()).index_copy_(0, rows, of_rows);
  }
  return sums;
}

class CrossEntropy final : public LossWithKernels, public internal::DeviceLoss {
 public:
  explicit CrossEntropy(CpuKernels setting = CpuKernels::kAuto) : kernels_(setting) {}

  const Loss& on_libtorch() const override {
    static const CrossEntropy loss(CpuKernels::kLibtorch);
    return loss;
  }

  const char* kind() const override { return "cross_entropy"; }
  bool runs_on_devices() const override { return true; }

  void check(const TensorSpec& output, const TensorSpec& target) const override {
    // A target has all dimensions of the output but the classes.
    TensorSpec labels{output.sample_shape, at::kLong};
    const bool has_classes = !labels.sample_shape.empty() && output.sample_elements() >= 1;
    if (has_classes) {
      labels.sample_shape.pop_back();
    }
    if (!is_float(output.dtype) || !has_classes || labels.sample_shape.size() > 1 ||
        target != labels) {
      refuse(*this,
             "an output [classes] of float32 or float64 and a target int64 [], or of sequences "
             "[length, classes] and [length]",
             output, target);
    }
  }

  LossSums evaluate(const at::Tensor& output, const at::Tensor& target,
                    at::Tensor* gradient) const override {
    const NativeGuard guard;
    check_batch_of(*this, output, target);
    const at::Tensor logits = output.contiguous();
    const at::Tensor labels = target.contiguous();
    check_classes(labels, logits.size(-1));
    if (takes_libtorch(logits, kernels_)) {
      return libtorch_cross_entropy(logits, labels, gradient);
    }
    if (gradient != nullptr) {
      *gradient = at::empty(logits.sizes(), logits.options());
    }
    LossSums sums;
    internal::with_float_type(logits.scalar_type(), [&](auto zero) {
      using T = decltype(zero);
      const int64_t classes = logits.size(logits.dim() - 1);
      const int64_t positions = logits.dim() == 3 ? logits.size(1) : 1;
      const double share = 1.0 / static_cast<double>(positions);
      const T* rows = logits.data_ptr<T>();
      const int64_t* label = labels.data_ptr<int64_t>();
      T* out = gradient == nullptr ? nullptr : gradient->data_ptr<T>();
      sums.samples = logits.size(0);
      std::vector<LossSums> of_rows(sums.samples * positions);
      parallel_ranges(std::ssize(of_rows), classes, [&](int64_t begin, int64_t end) {
        for (int64_t i = begin; i < end; ++i) {
          of_rows[i] = cross_entropy_row(rows + i * classes, classes, label[i], share,
                                         out == nullptr ? nullptr : out + i * classes);
        }
      });
      for (const LossSums& one : of_rows) {
        sums.loss += one.loss;
        sums.correct += one.correct;
      }
    });
    return sums;
  }

  internal::QueuedLoss enqueue(const at::Tensor& output, const at::Tensor& target,
                               at::Tensor& gradient) const override {
    check_batch_of(*this, output, target);
    check_classes(target.contiguous(), output.size(-1));
    const at::Tensor labels = on_device(target, output.device()).unsqueeze(-1);
    return {cross_entropy_tensors(output.contiguous(), labels, &gradient).first, output.size(0)};
  }

 private:
  CpuKernels kernels_;
};

class NodeCrossEntropy final : public LossWithKernels {
 public:
  explicit NodeCrossEntropy(CpuKernels setting = CpuKernels::kAuto) : kernels_(setting) {}

  const Loss& on_libtorch() const override {
    static const NodeCrossEntropy loss(CpuKernels::kLibtorch);
    return loss;
  }

  const char* kind() const override { return "node_cross_entropy"; }

  void check(const TensorSpec& output, const TensorSpec& target) const override {
    if (!is_float(output.dtype) || output.sample_shape.size() != 1 ||
        output.sample_elements() < 1 || target.dtype != at::kLong || !target.sample_shape.empty()) {
      refuse(*this, "an output [classes] of float32 or float64 and a target int64 []", output,
             target);
    }
  }

  LossSums evaluate(const at::Tensor& output, const at::Tensor& target,
                    at::Tensor* gradient) const override {
    const NativeGuard guard;
    check_batch_of(*this, output, target);
    const at::Tensor logits = output.contiguous();
    const at::Tensor labels = target.contiguous();
    const int64_t classes = logits.size(1);
    check_classes(labels, classes, /*lowest=*/-1);
    if (takes_libtorch(logits, kernels_)) {
      return libtorch_node_cross_entropy(logits, labels, gradient);
    }
    if (gradient != nullptr) {
      *gradient = at::empty(logits.sizes(), logits.options());
    }
    LossSums sums;
    internal::with_float_type(logits.scalar_type(), [&](auto zero) {
      using T = decltype(zero);
      const T* row = logits.const_data_ptr<T>();
      const int64_t* label = labels.const_data_ptr<int64_t>();
      T* all = gradient == nullptr ? nullptr : gradient->data_ptr<T>();
      for (int64_t i = 0, count = logits.size(0); i < count; ++i, row += classes) {
        T* out = all == nullptr ? nullptr : all + i * classes;
        if (label[i] >= 0) {
          sums += cross_entropy_row(row, classes, label[i], 1.0, out);
          ++sums.samples;
        } else if (out != nullptr) {
          std::fill_n(out, classes, zero);
        }
      }
    });
    return sums;
  }

  LossSums evaluate_all(at::TensorList outputs, const at::Tensor& target,
                        Tensors* gradients) const override {
    LossSums sums = Loss::evaluate_all(outputs, target, gradients);
    sums.predictions = sums.samples;
    return sums;
  }

 private:
  CpuKernels kernels_;
};

at::Tensor half_sum_of_squares(const at::Tensor& difference) {
  const at::Tensor wide = difference.to(at::kDouble);
  return wide.mul(wide).sum().mul_(0.5);
}

class HalfSquaredError final : public Loss, public internal::DeviceLoss {
 public:
  const char* kind() const override { return "half_squared_error"; }
  bool runs_on_devices() const override { return true; }

  void check(const TensorSpec& output, const TensorSpec& target) const override {
    if (!is_float(output.dtype) || output != target) {
      refuse(*this, "output and target of the same shape and the same floating dtype", output,
             target);
    }
  }

  LossSums evaluate(const at::Tensor& output, const at::Tensor& target,
                    at::Tensor* gradient) const override {
    const NativeGuard guard;
    check_batch_of(*this, output, target);
    const at::Tensor difference = at::sub(output, on_device(target, output.device())).contiguous();
    LossSums sums;
    sums.samples = output.size(0);
    if (gradient != nullptr) {
      *gradient = difference;
    }
    if (!difference.is_cpu()) {
      sums.loss = half_sum_of_squares(difference).item<double>();
      return sums;
    }
    internal::with_float_type(difference.scalar_type(), [&](auto zero) {
      using T = decltype(zero);
      const T* d = difference.data_ptr<T>();
      double squares = 0;
      for (int64_t i = 0; i < difference.numel(); ++i) {
        squares += static_cast<double>(d[i]) * static_cast<double>(d[i]);
      }
      sums.loss = 0.5 * squares;
    });
    return sums;
  }

  LossSums evaluate_all(at::TensorList outputs, const at::Tensor& target,
                        Tensors* gradients) const override {
    LossSums sums = Loss::evaluate_all(outputs, target, gradients);
    sums.predictions = 0;  // a regression has no accuracy
    return sums;
  }

  internal::QueuedLoss enqueue(const at::Tensor& output, const at::Tensor& target,
                               at::Tensor& gradient) const override {
    check_batch_of(*this, output, target);
    gradient = at::sub(output, on_device(target, output.device())).contiguous();
    return {half_sum_of_squares(gradient), output.size(0)};
  }
};

}  // namespace

LossSums Loss::evaluate_all(at::TensorList outputs, const at::Tensor& target,
                            Tensors* gradients) const {
  if (gradients != nullptr) {
    gradients->assign(outputs.size(), {});
  }
  LossSums sums =
      evaluate(outputs.front(), target, gradients == nullptr ? nullptr : &gradients->front());
  sums.predictions = target.scalar_type() == at::kLong ? target.numel() : sums.samples;
  sums.weight = static_cast<double>(sums.samples);
  return sums;
}

std::unique_ptr<Loss> cross_entropy() { return std::make_unique<CrossEntropy>(); }
std::unique_ptr<Loss> node_cross_entropy() { return std::make_unique<NodeCrossEntropy>(); }
std::unique_ptr<Loss> half_squared_error() { return std::make_unique<HalfSquaredError>(); }

}  // namespace millrace
