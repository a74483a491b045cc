// A user's program with a Layer, a wrapped module and builtin layers.
// `own_layer verify own_layer.toml` and `own_layer train own_layer.toml` must end with status 0.
#include <ATen/ATen.h>
#include <torch/nn/modules/linear.h>

#include "millrace/cli/torch/program.h"
#include "millrace/model/layers.h"
#include "millrace/model/opaque.h"

using namespace millrace;

class Scale final : public Layer {  // y = x * gain
 public:
  Scale(std::string name, int64_t width) : Layer(std::move(name)), width_(width) {}
  const char* kind() const override { return "scale"; }
  TensorSpec output(const TensorSpecs& inputs) const override { return inputs.at(0); }
  std::vector<ParameterSpec> parameters() const override { return {{"gain", {width_}, 0.1, 1.0}}; }
  at::Tensor forward(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                     Tensors& saved) const override {
    if (context.training) {
      saved = {inputs[0]};
    }
    return inputs[0] * weights[0];
  }
  Tensors backward_input(const LayerContext&, Tensors& saved, const Tensors& weights,
                         const at::Tensor& grad, bool need_input_gradient,
                         Tensors& kept) const override {
    kept = {saved[0], grad};
    return need_input_gradient ? Tensors{grad * weights[0]} : Tensors{};
  }
  void backward_weight(const LayerContext&, const Tensors& kept,
                       const Tensors& sums) const override {
    sums[0].add_((kept[0] * kept[1]).sum(0));
  }

 private:
  int64_t width_;
};

Model scaled(ModelRequest& request) {
  Model model{"scaled", request.input, {{}, at::kLong}, {}, {}, cross_entropy()};
  model.append(flatten("flatten"));
  model.append(linear("in", request.input.sample_elements(), 8));
  model.append(std::make_unique<Scale>("scale", 8));
  model.append(relu("relu"));
  at::manual_seed(1);
  model.append(opaque("out", torch::nn::Linear(8, request.num_classes)));
  return model;
}

int main(int argc, char** argv) {
  add_model({"scaled", "a gain per feature", "", scaled});
  return run_program(argc, argv);
}
