// Only the predictions have weights, and they are an operator graph. Autograd differentiates the
// other layers, so every weight policy can run a capsule network.
#include "millrace/methods/capsnet/torch/capsules.h"

#include <ATen/ops/linalg_vector_norm.h>
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "millrace/model/layers/builtin_layer.h"
#include "millrace/model/opaque.h"

namespace millrace {
namespace {

// Unlike the root of a sum of squares, it has a finite gradient at zero.
at::Tensor length_of_capsules(const at::Tensor& capsules, bool keepdim) {
  const int64_t last = capsules.dim() - 1;
  return at::linalg_vector_norm(capsules, 2, at::IntArrayRef(last), keepdim);
}

void check_capsule_count(const std::string& layer, const char* what, int64_t count) {
  if (count < 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\": {} must be at least 1, found {}", layer, what, count));
  }
}

// One matrix product per input capsule, over the samples.
LayerGraphs capsule_prediction_graphs(CapsuleShape in, CapsuleShape out) {
  internal::LayerBuilder g(1);
  const GraphValue x = g.forward("aten::transpose.int", {g.input, 0, 1});
  GraphValue y = g.forward("aten::bmm", {x, g.weight(0)});
  y = g.forward("aten::reshape",
                {y, GraphList{in.count, size_of(g.input, 0), out.count, out.size}});
  y = g.forward("aten::permute", {y, GraphList{1, 2, 0, 3}});
  y = g.forward("aten::contiguous", {y});

  GraphValue dy = g.backward("aten::permute", {g.gradient, GraphList{2, 0, 1, 3}});
  dy = g.backward("aten::reshape",
                  {dy, GraphList{in.count, size_of(g.gradient, 0), out.count * out.size}});
  const GraphValue weight = g.backward("aten::transpose.int", {g.weight(0), 1, 2});
  GraphValue dx = g.backward("aten::bmm", {dy, weight});
  dx = g.backward("aten::transpose.int", {dx, 0, 1});
  dx = g.backward("aten::contiguous", {dx});

  const GraphValue transposed = g.backward_weight("aten::transpose.int", {x, 1, 2});
  const GraphValue dw = g.backward_weight("aten::bmm", {transposed, dy});
  return g.finish(y, dx, {dw});
}

}  // namespace

at::Tensor squash_capsules(const at::Tensor& capsules) {
  const at::Tensor length = length_of_capsules(capsules, /*keepdim=*/true);
  return capsules.mul(length.div(length.square().add(1)));
}

CapsuleRouting route_capsules(const at::Tensor& predictions, int64_t iterations) {
  MILLRACE_CHECK(iterations >= 1 && predictions.dim() == 4);
  // Dimension 2 makes each output capsule's logits and total a matrix of one row.
  at::Tensor logits =
      predictions.new_zeros({predictions.size(0), predictions.size(1), 1, predictions.size(2)});
  at::Tensor couplings = logits.softmax(1);
  at::Tensor totals = couplings.matmul(predictions);
  for (int64_t i = 1; i < iterations; ++i) {
    logits = logits.add(squash_capsules(totals).matmul(predictions.transpose(2, 3)));
    couplings = logits.softmax(1);
    totals = couplings.matmul(predictions);
  }
  return {couplings.squeeze(2), totals.squeeze(2)};
}

LayerPtr primary_capsules(std::string name, int64_t size) {
  check_capsule_count(name, "the size of a capsule", size);
  return opaque_function(std::move(name), [size](at::TensorList inputs) {
    const at::Tensor& maps = inputs[0];
    const at::Tensor by_type =
        maps.reshape({maps.size(0), maps.size(1) / size, size, maps.size(2) * maps.size(3)});
    return squash_capsules(by_type.transpose(2, 3).flatten(1, 2).contiguous());
  });
}

LayerPtr capsule_predictions(std::string name, CapsuleShape in, CapsuleShape out) {
  check_capsule_count(name, "every count and size of capsules",
                      std::min({in.count, in.size, out.count, out.size}));
  LayerDefinition layer{.name = std::move(name), .kind = "capsule_predictions"};
  // The fan-in of an output capsule is all input capsules. With larger weights, routing drives
  // every length to 1, where the squashing function passes almost no gradient.
  const double bound = 1.0 / std::sqrt(static_cast<double>(in.count * in.size));
  layer.parameters.push_back({"weight", {in.count, in.size, out.count * out.size}, bound});
  layer.outputs = [in, out](const Layer& self, const TensorSpecs& inputs) {
    const TensorSpec& input = internal::float_input(self, inputs);
    const TensorSpec expected{{in.count, in.size}, input.dtype};
    if (input.sample_shape != expected.sample_shape) {
      internal::refuse_input(self, to_string(expected), input);
    }
    const TensorSpec output{{out.count, in.count, out.size}, input.dtype};
    return TensorSpecs{output};
  };
  layer.flops = [out](const TensorSpecs& inputs) {
    return 2 * static_cast<double>(out.count * out.size) * internal::flop_per_element(inputs);
  };
  layer.graphs = [in, out](std::size_t) { return capsule_prediction_graphs(in, out); };
  return make_graph_layer(std::move(layer));
}

LayerPtr dynamic_routing(std::string name, int64_t iterations) {
  check_capsule_count(name, "the number of iterations", iterations);
  return opaque_function(std::move(name), [iterations](at::TensorList inputs) {
    return route_capsules(inputs[0], iterations).totals;
  });
}

LayerPtr capsule_lengths(std::string name) {
  return opaque_function(std::move(name), [](at::TensorList inputs) {
    return length_of_capsules(squash_capsules(inputs[0]), /*keepdim=*/false);
  });
}

}  // namespace millrace
