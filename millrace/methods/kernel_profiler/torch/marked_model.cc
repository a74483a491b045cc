#include "millrace/methods/kernel_profiler/torch/marked_model.h"

#include "millrace/methods/kernel_profiler/torch/kernel_recorder.h"
#include "millrace/model/forwarding_layer.h"
#include "millrace/model/kernel_settings.h"
#include "millrace/model/loss_kernels.h"

namespace millrace::internal {
namespace {

class MarkedLayer final : public ForwardingLayer {
 public:
  using ForwardingLayer::ForwardingLayer;

  Tensors forward_all(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                      Tensors& saved) const override {
    const KernelMark mark(KernelRowKind::kLayer, kind(), name());
    return inner().forward_all(context, inputs, weights, saved);
  }
  Tensors backward_input_all(const LayerContext& context, Tensors& saved, const Tensors& weights,
                             at::TensorList grads, bool need_input_gradient,
                             Tensors& kept) const override {
    const KernelMark mark(KernelRowKind::kLayer, kind(), name());
    return inner().backward_input_all(context, saved, weights, grads, need_input_gradient, kept);
  }
  void backward_weight(const LayerContext& context, const Tensors& kept,
                       const Tensors& sums) const override {
    const KernelMark mark(KernelRowKind::kLayer, kind(), name());
    inner().backward_weight(context, kept, sums);
  }
};

class MarkedLoss final : public Loss {
 public:
  explicit MarkedLoss(const Loss& loss) : loss_(loss) {}
  const char* kind() const override { return loss_.kind(); }
  void check(const TensorSpec& output, const TensorSpec& target) const override {
    loss_.check(output, target);
  }
  LossSums evaluate(const at::Tensor& output, const at::Tensor& target,
                    at::Tensor* gradient) const override {
    const KernelMark mark(KernelRowKind::kLoss, kind(), "loss");
    return loss_.evaluate(output, target, gradient);
  }
  LossSums evaluate_all(at::TensorList outputs, const at::Tensor& target,
                        Tensors* gradients) const override {
    const KernelMark mark(KernelRowKind::kLoss, kind(), "loss");
    return loss_.evaluate_all(outputs, target, gradients);
  }

 private:
  const Loss& loss_;
};

}  // namespace

Model marked_model(const Model& model) {
  Model marked;
  marked.name = model.name;
  marked.input = model.input;
  marked.target = model.target;
  marked.inputs = model.inputs;
  marked.extra_inputs = model.extra_inputs;
  marked.parameter_dtype = model.parameter_dtype;
  marked.converted = model.converted;
  set_kernel_settings(marked, model);
  for (const LayerPtr& layer : model.layers) {
    marked.layers.push_back(std::make_unique<MarkedLayer>(*layer));
  }
  marked.loss = std::make_unique<MarkedLoss>(loss_for(*model.loss, model.kernels));
  return marked;
}

}  // namespace millrace::internal
