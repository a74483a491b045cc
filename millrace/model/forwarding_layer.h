// ForwardingLayer: the base of a layer that wraps another and overrides only what it changes.
#pragma once

#include <cstddef>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/layer.h"

namespace millrace {

// Forwards every virtual function except split(), whose parts would lose the wrapper.
class ForwardingLayer : public MultiOutputLayer {
 public:
  // `layer` must outlive this.
  explicit ForwardingLayer(const Layer& layer) : MultiOutputLayer(layer.name()), inner_(layer) {}
  explicit ForwardingLayer(LayerPtr layer)
      : MultiOutputLayer(layer->name()), owned_(std::move(layer)), inner_(*owned_) {}

  const char* kind() const override { return inner_.kind(); }
  std::string tensor_name(const std::string& own) const override { return inner_.tensor_name(own); }
  TensorSpecs outputs(const TensorSpecs& inputs) const override { return inner_.outputs(inputs); }
  std::vector<ParameterSpec> parameters() const override { return inner_.parameters(); }
  double forward_flops(const TensorSpecs& inputs) const override {
    return inner_.forward_flops(inputs);
  }
  std::vector<BorrowedParameter> borrowed() const override { return inner_.borrowed(); }
  std::vector<BufferSpec> buffers() const override { return inner_.buffers(); }
  std::vector<BufferSpec> accumulators() const override { return inner_.accumulators(); }
  void commit(at::TensorList accumulators, at::TensorList buffers) const override {
    inner_.commit(accumulators, buffers);
  }
  bool runs_on_devices() const override { return inner_.runs_on_devices(); }
  bool reads_on_host(std::size_t input) const override { return inner_.reads_on_host(input); }
  bool mixes_samples() const override { return inner_.mixes_samples(); }
  bool has_local_loss() const override { return inner_.has_local_loss(); }
  double local_loss(const LayerContext& context, at::TensorList inputs,
                    const Tensors& weights) const override {
    return inner_.local_loss(context, inputs, weights);
  }
  bool preconditions_gradient() const override { return inner_.preconditions_gradient(); }
  bool needs_forward_weights() const override { return inner_.needs_forward_weights(); }
  bool joins_kept() const override { return inner_.joins_kept(); }
  bool has_known_cost() const override { return inner_.has_known_cost(); }
  int hop() const override { return inner_.hop(); }

  Tensors forward_all(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                      Tensors& saved) const override {
    return inner_.forward_all(context, inputs, weights, saved);
  }
  Tensors backward_input_all(const LayerContext& context, Tensors& saved, const Tensors& weights,
                             at::TensorList grads, bool need_input_gradient,
                             Tensors& kept) const override {
    return inner_.backward_input_all(context, saved, weights, grads, need_input_gradient, kept);
  }
  void backward_weight(const LayerContext& context, const Tensors& kept,
                       const Tensors& sums) const override {
    inner_.backward_weight(context, kept, sums);
  }

 protected:
  const Layer& inner() const { return inner_; }

 private:
  LayerPtr owned_;  // null if it is borrowed
  const Layer& inner_;
};

}  // namespace millrace
