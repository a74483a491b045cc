// Causal self-attention over projected queries, keys and values. The projections are linear layers
// of their own, so that a planner may cut between them and this layer knows no weights.
//
// Shapes: B samples, T positions, H heads, D elements a head, G = B x H.
#include <ATen/ops/_softmax_backward_data.h>
#include <fmt/format.h>

#include <cmath>
#include <limits>
#include <utility>

#include "millrace/model/graph/operator_table.h"
#include "millrace/model/internal/builtin_layer.h"
#include "millrace/model/layers.h"

namespace millrace {
namespace {

// libtorch's operator takes the dtype, which a graph for all dtypes cannot name.
Tensors softmax_backward_kernel(const KernelCall& call) {
  return {at::_softmax_backward_data(call.tensor(0), call.tensor(1), call.integer(2),
                                     call.tensor(0).scalar_type())};
}

const InternalOperator kSoftmaxBackwardOperator(
    "millrace::softmax_backward(Tensor grad, Tensor output, int dim) -> Tensor",
    &softmax_backward_kernel);

class AttentionBuilder {
 public:
  AttentionBuilder(int64_t width, int64_t heads) : width_(width), heads_(heads) {}

  LayerGraphs build() {
    const GraphValue y = forward();
    return g_.finish(y, backward());
  }

 private:
  GraphValue forward() {
    const GraphBuilder& op = g_.forward;
    const GraphValue x = g_.input;
    const GraphValue parts =
        op("aten::reshape", {x, GraphList{sizes_of(x, 0, 2), 3, heads_, head_width()}});
    query_GTD_ = by_head(op, op("aten::select.int", {parts, 2, 0}));
    key_GTD_ = by_head(op, op("aten::select.int", {parts, 2, 1}));
    value_GTD_ = by_head(op, op("aten::select.int", {parts, 2, 2}));
    // Minus infinity where a position would look ahead; the product adds to it.
    const GraphValue full_TT = op("aten::new_full", {x, GraphList{size_of(x, 1), size_of(x, 1)},
                                                     -std::numeric_limits<double>::infinity()});
    const GraphValue mask_TT = op("aten::triu", {full_TT, 1});
    const GraphValue scores_GTT =
        op("aten::baddbmm", {mask_TT, query_GTD_, transposed(op, key_GTD_), 1, scale()});
    share_GTT_ = op("aten::_softmax", {scores_GTT, 2, false});
    const GraphValue y_BTHD = by_position(op, op("aten::bmm", {share_GTT_, value_GTD_}), x);
    return op("aten::view",
              {op("aten::contiguous", {y_BTHD}), GraphList{sizes_of(x, 0, 2), width_}});
  }

  GraphValue backward() const {
    const GraphBuilder& op = g_.backward;
    const GraphValue dy = g_.gradient;
    const GraphValue dy_GTD =
        by_head(op, op("aten::view", {dy, GraphList{sizes_of(dy, 0, 2), heads_, head_width()}}));
    const GraphValue dshare_GTT = op("aten::bmm", {dy_GTD, transposed(op, value_GTD_)});
    // A share of zero, where a position would look ahead, gets a score gradient of zero.
    GraphValue dscores_GTT = op("millrace::softmax_backward", {dshare_GTT, share_GTT_, 2});
    dscores_GTT = op("aten::mul.Scalar", {dscores_GTT, scale()});
    const auto product = [&](GraphValue a, GraphValue b) {
      return by_position(op, op("aten::bmm", {a, b}), dy);
    };
    const GraphList parts = {product(dscores_GTT, key_GTD_),
                             product(transposed(op, dscores_GTT), query_GTD_),
                             product(transposed(op, share_GTT_), dy_GTD)};
    return op("aten::reshape",
              {op("aten::stack", {parts, 2}), GraphList{sizes_of(dy, 0, 2), 3 * width_}});
  }

  int64_t head_width() const { return width_ / heads_; }
  double scale() const { return 1.0 / std::sqrt(static_cast<double>(head_width())); }

  static GraphValue transposed(const GraphBuilder& op, GraphValue x) {
    return op("aten::transpose.int", {x, 1, 2});
  }
  // [B, T, H, D] -> [G, T, D], a copy.
  static GraphValue by_head(const GraphBuilder& op, GraphValue x_BTHD) {
    const GraphValue x_BHTD = op("aten::contiguous", {transposed(op, x_BTHD)});
    return op("aten::view", {x_BHTD, GraphList{product_of(x_BHTD, 0, 2), sizes_of(x_BHTD, 2)}});
  }
  // [G, T, D] -> [B, T, H, D], a view. `batch` has B samples.
  GraphValue by_position(const GraphBuilder& op, GraphValue x_GTD, GraphValue batch) const {
    return transposed(
        op, op("aten::view", {x_GTD, GraphList{size_of(batch, 0), heads_, sizes_of(x_GTD, 1)}}));
  }

  int64_t width_;
  int64_t heads_;
  internal::LayerBuilder g_;
  GraphValue query_GTD_;
  GraphValue key_GTD_;
  GraphValue value_GTD_;
  GraphValue share_GTT_;
};

}  // namespace

LayerPtr attention(std::string name, int64_t width, int64_t heads) {
  if (width < 1 || heads < 1 || width % heads != 0) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" (attention): the width must be a multiple of the "
                            "heads and both at least 1, found {} and {}",
                            name, width, heads));
  }
  LayerDefinition layer{.name = std::move(name), .kind = "attention"};
  layer.outputs = [width](const Layer& self, const TensorSpecs& inputs) {
    const TensorSpec& input = internal::float_input(self, inputs);
    if (input.sample_shape.size() != 2 || input.sample_shape[1] != 3 * width) {
      internal::refuse_input(self, fmt::format("[length, {}]", 3 * width), input,
                             "a linear layer before it makes queries, keys and values");
    }
    return TensorSpecs{TensorSpec{{input.sample_shape[0], width}, input.dtype}};
  };
  // Scores and the weighted sum of values are two products of T x T x D a head; all positions are
  // computed, those ahead too. The softmax is one an element.
  layer.flops = [width, heads](const TensorSpecs& inputs) {
    const auto length = static_cast<double>(inputs[0].sample_shape[0]);
    return 4 * length * length * static_cast<double>(width) +
           static_cast<double>(heads) * length * length;
  };
  layer.graphs = [width, heads](std::size_t) { return AttentionBuilder(width, heads).build(); };
  return make_graph_layer(std::move(layer));
}

}  // namespace millrace
