#include <fmt/format.h>

#include <cmath>
#include <utility>

#include "millrace/model/device.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/layers.h"
#include "millrace/model/layers/builtin_layer.h"

namespace millrace {
namespace {

// Returns the indices, contiguous and on the table's device. Those of a batch are still on the host
// here. Of indices that a layer has computed on a device, only a flag is read back.
Tensors checked_indices_kernel(const KernelCall& call) {
  const at::Tensor indices = call.tensor(0).contiguous();
  const int64_t rows = call.tensor(1).size(0);
  if (!indices.is_cpu() && indices.clamp(0, rows - 1).equal(indices)) {
    return {indices};
  }
  const at::Tensor readable = on_host(indices);
  const int64_t* index = readable.const_data_ptr<int64_t>();
  for (int64_t i = 0; i < indices.numel(); ++i) {
    if (index[i] < 0 || index[i] >= rows) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("layer \"{}\" (embedding) expects values in [0, {}), found {}; the "
                              "embedding needs one row per token of the data's vocabulary",
                              call.layer, rows, index[i]));
    }
  }
  return {on_device(indices, call.tensor(1).device())};
}

const InternalOperator kCheckedIndicesOperator(
    "millrace::checked_indices(Tensor indices, Tensor table) -> Tensor", &checked_indices_kernel);

LayerGraphs embedding_graphs(int64_t rows) {
  internal::LayerBuilder g(1);
  const GraphValue indices = g.forward("millrace::checked_indices", {g.input, g.weight(0)});
  const GraphValue y = g.forward("aten::embedding", {g.weight(0), indices});
  const GraphValue dw =
      g.backward_weight("aten::embedding_dense_backward", {g.gradient, indices, rows, -1, false});
  return g.finish(y, GraphValue(), {dw});  // integers have no gradient
}

}  // namespace

LayerPtr embedding(std::string name, int64_t rows, int64_t width, at::ScalarType dtype,
                   double deviation) {
  if (rows < 1 || width < 1 || (dtype != at::kFloat && dtype != at::kDouble)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" (embedding): rows and width must be at least 1 and the "
                            "dtype float32 or float64, found {}, {} and {}",
                            name, rows, width, dtype_name(dtype)));
  }
  LayerDefinition layer{.name = std::move(name), .kind = "embedding", .joins_kept = true};
  layer.host_inputs = {0};
  layer.splits_samples = true;
  layer.parameters = {{"weight", {rows, width}, std::sqrt(3.0) * deviation}};
  layer.outputs = [width, dtype](const Layer& self, const TensorSpecs& inputs) {
    const TensorSpec& input = internal::one_input(self, inputs);
    if (input.dtype != at::kLong) {
      internal::refuse_input(self, "int64", input);
    }
    TensorSpec output{input.sample_shape, dtype};
    output.sample_shape.push_back(width);
    return TensorSpecs{output};
  };
  layer.graphs = [rows](std::size_t) { return embedding_graphs(rows); };
  return make_graph_layer(std::move(layer));
}

}  // namespace millrace
