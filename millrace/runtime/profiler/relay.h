// A layer and a loss that compute nothing, for models that only serve a measurement.
#pragma once

#include <string>
#include <utility>
#include <vector>

#include "millrace/model/layer.h"
#include "millrace/model/loss.h"

namespace millrace {

// Passes its input on, and its gradient back.
class Relay : public Layer {
 public:
  explicit Relay(std::string name) : Layer(std::move(name)) {}
  const char* kind() const override { return "relay"; }
  TensorSpec output(const TensorSpecs& inputs) const override { return inputs[0]; }
  std::vector<ParameterSpec> parameters() const override { return {}; }
  at::Tensor forward(const LayerContext& /*context*/, at::TensorList inputs,
                     const Tensors& /*weights*/, Tensors& /*saved*/) const override {
    return inputs[0];
  }
  Tensors backward_input(const LayerContext& /*context*/, Tensors& /*saved*/,
                         const Tensors& /*weights*/, const at::Tensor& grad,
                         bool need_input_gradient, Tensors& /*kept*/) const override {
    return need_input_gradient ? Tensors{grad} : Tensors{};
  }
  void backward_weight(const LayerContext& /*context*/, const Tensors& /*kept*/,
                       const Tensors& /*sums*/) const override {}
};

// Takes the output for its own gradient.
class OwnGradient final : public Loss {
 public:
  const char* kind() const override { return "own_gradient"; }
  void check(const TensorSpec& /*output*/, const TensorSpec& /*target*/) const override {}
  LossSums evaluate(const at::Tensor& output, const at::Tensor& /*target*/,
                    at::Tensor* gradient) const override {
    if (gradient != nullptr) {
      *gradient = output;
    }
    return {.loss = 0, .correct = 0, .samples = output.size(0)};
  }
};

}  // namespace millrace
