#include "millrace/tools/verify/internal/gradient_check.h"

#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/ops/ones_like.h>
#include <ATen/ops/scalar_tensor.h>
#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <optional>
#include <string>
#include <utility>

#include "millrace/model/stage.h"
#include "millrace/tools/verify/internal/finite_differences.h"
#include "millrace/tools/verify/internal/oracle_parts.h"

namespace millrace::internal {
namespace {

// The outputs of a layer, or the model's inputs.
struct LayerValues {
  Tensors tensors;
  std::vector<bool> need_gradient;
};

class GradientCheck {
 public:
  GradientCheck(const Model& model, uint64_t seed, const std::vector<std::vector<int>>& stages,
                VerifyResult& result)
      : model_(model), seed_(seed), stages_(stages), result_(result), differences_(seed) {
    const Stage whole(model, 0, static_cast<int>(model.layers.size()));
    at::Tensor flat = whole.new_flat();
    whole.initialize(flat, seed);
    for (const ParameterSlot& slot : whole.slots()) {
      parameters_[{slot.layer, slot.parameter}] = parameter_view(flat, slot);
    }
    const Tensors buffers = whole.new_buffers();
    for (std::size_t b = 0; b < buffers.size(); ++b) {
      buffers_[whole.buffer_slots()[b].layer].push_back(buffers[b]);
    }
  }

  void run(const Batch& batch) {
    const LayerContext training{
        .training = true, .seed = seed_, .method_data = batch.method_data, .target = batch.target};
    context_ = training.for_gradient_check();
    const std::vector<TensorSpecs> specs = layer_outputs(model_);
    const at::AutoDispatchBelowADInplaceOrView guard;  // as in a stage
    std::map<int, LayerValues> values;
    values[kModelInput] = {batch.inputs(), std::vector<bool>(batch.inputs().size(), false)};
    const int last = static_cast<int>(model_.layers.size()) - 1;
    for (int index = 0; index <= last; ++index) {
      LayerValues inputs;
      for (const int producer : model_.inputs_of(index)) {
        const LayerValues& made = values.at(producer);
        for (std::size_t k = 0; k < made.tensors.size(); ++k) {
          inputs.tensors.push_back(made.tensors[k].contiguous());
          inputs.need_gradient.push_back(made.need_gradient[k]);
        }
      }
      values[index] = check_layer(index, inputs, specs[static_cast<std::size_t>(index)]);
    }
    check_loss(last, values.at(last), batch.target);
    if (num_checked_ > 0) {
      result_.covered.push_back(
          fmt::format("backward passes by finite differences in float64: {} gradients of the "
                      "layers and the loss, within {:g}",
                      num_checked_, kFiniteDifferenceTolerance));
    }
  }

 private:
  // `arguments`: the inputs, then the weights. Leaves the layer's buffers as they are.
  Tensors forward(const Layer& layer, const Tensors& arguments, std::size_t num_inputs,
                  Tensors& saved) {
    Tensors scratch;
    for (const at::Tensor& buffer : buffers_[layer.name()]) {
      scratch.push_back(buffer.clone());
    }
    LayerContext own = context_;
    own.buffers = scratch;
    const at::TensorList all(arguments);
    return layer.forward_all(own, all.slice(0, num_inputs), all.slice(num_inputs).vec(), saved);
  }

  // One gradient per argument.
  Tensors backward(const Layer& layer, const Tensors& arguments, std::size_t num_inputs,
                   bool need_input_gradient, const Tensors& output_gradients) {
    Tensors saved;
    forward(layer, arguments, num_inputs, saved);
    const Tensors weights = at::TensorList(arguments).slice(num_inputs).vec();
    Tensors kept;
    Tensors gradients = layer.backward_input_all(context_, saved, weights, output_gradients,
                                                 need_input_gradient, kept);
    gradients.resize(num_inputs);
    // The sums start at one, to find a backward that overwrites them instead of adding.
    Tensors sums;
    for (const at::Tensor& weight : weights) {
      sums.push_back(at::ones_like(weight));
    }
    layer.backward_weight(context_, kept, sums);
    for (const at::Tensor& sum : sums) {
      gradients.push_back(sum.sub(1));
    }
    return gradients;
  }

  DifferentiableFunction local_loss(const Layer& head, std::size_t num_inputs,
                                    bool need_input_gradient) {
    DifferentiableFunction function;
    function.forward = [this, &head, num_inputs](const Tensors& point) {
      const at::TensorList all(point);
      const double loss =
          head.local_loss(context_, all.slice(0, num_inputs), all.slice(num_inputs).vec());
      return Tensors{at::scalar_tensor(loss, at::kDouble)};
    };
    function.backward = [this, &head, num_inputs, need_input_gradient](const Tensors& point,
                                                                       const Tensors& of_loss) {
      return scaled(backward(head, point, num_inputs, need_input_gradient, {}), of_loss.front());
    };
    return function;
  }

  static Tensors scaled(Tensors gradients, const at::Tensor& factor) {
    for (at::Tensor& gradient : gradients) {
      if (gradient.defined()) {
        gradient = gradient.mul(factor);
      }
    }
    return gradients;
  }

  // Returns the layer's outputs.
  LayerValues check_layer(int index, const LayerValues& inputs, const TensorSpecs& specs) {
    const Layer& layer = *model_.layers[static_cast<std::size_t>(index)];
    const std::size_t num_inputs = inputs.tensors.size();
    Tensors arguments = inputs.tensors;
    std::map<std::size_t, std::string> checked;
    for (std::size_t k = 0; k < num_inputs; ++k) {
      if (inputs.need_gradient[k]) {
        checked[k] = fmt::format("gradient of input {}", k);
      }
    }
    const bool need_input_gradient = !checked.empty();
    const auto add_weight = [&](const std::string& owner, const std::string& name) {
      checked[arguments.size()] = "gradient of " + name;
      arguments.push_back(parameters_.at({owner, name}));
    };
    for (const ParameterSpec& parameter : layer.parameters()) {
      add_weight(layer.name(), parameter.name);
    }
    for (const BorrowedParameter& parameter : layer.borrowed()) {
      add_weight(parameter.layer, parameter.name);
    }

    Tensors saved;
    LayerValues outputs{forward(layer, arguments, num_inputs, saved), {}};
    if (layer.has_local_loss()) {
      check(index, local_loss(layer, num_inputs, need_input_gradient), arguments, checked);
      outputs.need_gradient.assign(specs.size(), false);
      return outputs;
    }
    for (const TensorSpec& spec : specs) {
      outputs.need_gradient.push_back(!checked.empty() && spec.has_gradient &&
                                      at::isFloatingType(spec.dtype));
    }
    DifferentiableFunction function;
    function.forward = [&](const Tensors& point) {
      Tensors unused;
      Tensors all = forward(layer, point, num_inputs, unused);
      for (std::size_t k = 0; k < all.size(); ++k) {
        if (!outputs.need_gradient[k]) {
          all[k].reset();
        }
      }
      return all;
    };
    function.backward = [&](const Tensors& point, const Tensors& gradients) {
      return backward(layer, point, num_inputs, need_input_gradient, gradients);
    };
    if (layer.preconditions_gradient()) {
      result_.not_covered.push_back(
          fmt::format("layer {} by finite differences: its gradient is preconditioned, so it is "
                      "not the derivative of its forward pass",
                      layer.name()));
    } else if (std::ranges::count(outputs.need_gradient, true) > 0) {
      check(index, function, std::move(arguments), checked);
    }
    return outputs;
  }

  void check_loss(int last, const LayerValues& outputs, const at::Tensor& target) {
    std::map<std::size_t, std::string> checked;
    for (std::size_t k = 0; k < outputs.tensors.size(); ++k) {
      if (outputs.need_gradient[k]) {
        checked[k] = fmt::format("loss's gradient of output {}", k);
      }
    }
    DifferentiableFunction function;
    function.forward = [&](const Tensors& point) {
      const double loss = model_.loss->evaluate_all(point, target, nullptr).loss;
      return Tensors{at::scalar_tensor(loss, at::kDouble)};
    };
    function.backward = [&](const Tensors& point, const Tensors& of_loss) {
      Tensors gradients;
      model_.loss->evaluate_all(point, target, &gradients);
      return scaled(std::move(gradients), of_loss.front());
    };
    check(last, function, outputs.tensors, checked);
  }

  // `checked`: the arguments whose gradients are checked, with their descriptions.
  void check(int index, const DifferentiableFunction& function, Tensors point,
             const std::map<std::size_t, std::string>& checked) {
    for (const auto& [argument, what] : checked) {
      point[argument] = differences_.generic_point(point[argument]);
    }
    const std::string& layer = model_.layers[static_cast<std::size_t>(index)]->name();
    for (const auto& [argument, what] : checked) {
      const std::optional<double> error = differences_.error(function, point, argument);
      if (!error) {
        result_.not_covered.push_back(
            fmt::format("the {} of layer {} by finite differences: the forward pass is not smooth, "
                        "repeatable and finite in float64",
                        what, layer));
        continue;
      }
      ++num_checked_;
      if (*error > kFiniteDifferenceTolerance) {
        report({0, stage_of(index), layer, what + " (by finite differences)", *error});
      }
    }
  }

  // A wrong backward pass takes precedence: it can be the cause of any other difference.
  void report(Difference difference) {
    result_.max_relative_difference =
        std::max(result_.max_relative_difference, difference.relative);
    if (!std::exchange(reported_, true)) {
      result_.first_difference = std::move(difference);
    }
  }

  int stage_of(int layer) const {
    const auto found = std::ranges::find_if(stages_, [layer](const std::vector<int>& own) {
      return std::ranges::count(own, layer) > 0;
    });
    return static_cast<int>(found - stages_.begin());
  }

  const Model& model_;
  uint64_t seed_;
  const std::vector<std::vector<int>>& stages_;
  VerifyResult& result_;
  FiniteDifferences differences_;
  std::map<std::pair<std::string, std::string>, at::Tensor> parameters_;  // by layer and name
  std::map<std::string, Tensors> buffers_;                                // by layer
  LayerContext context_;
  int num_checked_ = 0;
  bool reported_ = false;
};

}  // namespace

void check_gradients(const Model& model, const Batch& batch, uint64_t seed,
                     const std::vector<std::vector<int>>& stages, VerifyResult& result) {
  GradientCheck(model, seed, stages, result).run(batch);
}

}  // namespace millrace::internal
