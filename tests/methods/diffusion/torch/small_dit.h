// A small diffusion transformer with random weights, and a reference that shares no code with it.
#pragma once

#include <ATen/ops/cat.h>
#include <ATen/ops/gelu.h>
#include <ATen/ops/layer_norm.h>
#include <ATen/ops/linear.h>

#include <cmath>
#include <map>
#include <string>

#include "millrace/methods/diffusion/torch/diffusion.h"
#include "millrace/model/model.h"

namespace millrace::testing {

// Images of 2 x 6 x 8 in 3 classes.
struct SmallDit {
  static constexpr int64_t kBlocks = 4;
  static constexpr int64_t kWidth = 8;
  static constexpr int64_t kHeads = 2;
  static constexpr int64_t kTokens = 12;
  static constexpr int64_t kTokenElements = 8;
  static constexpr int64_t kClasses = 3;

  explicit SmallDit(at::ScalarType dtype = at::kDouble) {
    const Document options =
        parse_json(R"({"layers": 4, "width": 8, "heads": 2, "token_size": 2})", "options");
    Reader reader(options);
    ModelRequest request{reader, {{2, 6, 8}, dtype}, kClasses, dtype};
    model = find_model("dit").make(request);
    for (const LayerPtr& layer : model.layers) {
      for (const ParameterSpec& parameter : layer->parameters()) {
        const std::string name = layer->tensor_name(parameter.name);
        // More draws than any parameter has elements.
        const Diffusion draws{
            .channels = 512, .token_rows = 1, .token_columns = 1, .token_size = 1};
        const at::Tensor values =
            draws.noise(RandomKey(7).with(name)).narrow(1, 0, parameter.elements());
        weights[name] = values.mul(0.3).add(parameter.constant).reshape(parameter.shape).to(dtype);
      }
    }
  }

  Model model;
  StateDict weights;
};

// Runs whole images block by block. Each query attends to two copies of the keys and values, this
// call's and the previous call's, and a mask hides one copy of each token.
class ReferenceDit {
 public:
  explicit ReferenceDit(const StateDict& weights) : weights_(weights) {}

  // `is_fresh` is bool [queries, keys], and all true in the first call.
  at::Tensor forward(const at::Tensor& input, const at::Tensor& is_fresh) {
    at::Tensor x = dense("embedding", input).add(weights_.at("positions.weight"));
    for (int64_t block = 1; block <= SmallDit::kBlocks; ++block) {
      const std::string name = "b" + std::to_string(block) + ".";
      const at::Tensor projected = dense(name + "qkv", norm(name + "norm1", x));
      x = x.add(dense(name + "out", attend(block, projected, is_fresh)));
      x = x.add(dense(name + "fc2", at::gelu(dense(name + "fc1", norm(name + "norm2", x)))));
    }
    return dense("projection", norm("norm", x));
  }

 private:
  at::Tensor dense(const std::string& name, const at::Tensor& x) const {
    return at::linear(x, weights_.at(name + ".weight"), weights_.at(name + ".bias"));
  }

  at::Tensor norm(const std::string& name, const at::Tensor& x) const {
    return at::layer_norm(x, {SmallDit::kWidth}, weights_.at(name + ".weight"),
                          weights_.at(name + ".bias"));
  }

  at::Tensor attend(int64_t block, const at::Tensor& projected, const at::Tensor& is_fresh) {
    constexpr int64_t kHeadWidth = SmallDit::kWidth / SmallDit::kHeads;
    // [query, key or value; sample; head; token; element]
    const at::Tensor fresh =
        projected.reshape({-1, SmallDit::kTokens, 3, SmallDit::kHeads, kHeadWidth})
            .permute({2, 0, 3, 1, 4});
    at::Tensor& previous = previous_[block];
    const at::Tensor both = at::cat({fresh, previous.defined() ? previous : fresh}, 3);
    previous = fresh;
    const at::Tensor hidden = at::cat({is_fresh.logical_not(), is_fresh}, 1);
    const at::Tensor scores = fresh[0]
                                  .matmul(both[1].transpose(2, 3))
                                  .div(std::sqrt(static_cast<double>(kHeadWidth)))
                                  .masked_fill(hidden, -1e30);
    return scores.softmax(3).matmul(both[2]).transpose(1, 2).flatten(2);
  }

  const StateDict& weights_;
  std::map<int64_t, at::Tensor> previous_;  // by block
};

inline double largest_gap(const at::Tensor& a, const at::Tensor& b) {
  return a.sub(b).abs().max().item<double>();
}

}  // namespace millrace::testing
