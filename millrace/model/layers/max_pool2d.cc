#include <ATen/ops/empty.h>
#include <ATen/ops/max_pool2d_with_indices.h>
#include <ATen/ops/max_pool2d_with_indices_backward.h>
#include <fmt/format.h>

#include <utility>
#include <vector>

#include "millrace/model/internal/pool_kernels.h"
#include "millrace/model/intra_op.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/layers.h"
#include "millrace/model/layers/builtin_layer.h"

namespace millrace {
namespace {

// Calls f(T{}, Index{}) with the C++ types of the values and of the places in a window.
template <typename F>
void with_pool_types(const at::Tensor& values, const at::Tensor& where, const F& f) {
  internal::with_float_type(values.scalar_type(), [&](auto zero) {
    where.scalar_type() == at::kByte ? f(zero, uint8_t{}) : f(zero, int32_t{});
  });
}

internal::PoolShape pool_shape_of(const at::Tensor& image, int64_t size) {
  return {image.size(0) * image.size(1), image.size(2), image.size(3), size};
}

// Calls `visit(part, first element of the image, first window)` for ranges of planes.
template <typename Visit>
void for_pool_planes(const internal::PoolShape& shape, const Visit& visit) {
  const int64_t pixels = shape.height * shape.width;
  parallel_ranges(shape.planes, pixels, [&](int64_t begin, int64_t end) {
    visit(internal::PoolShape{end - begin, shape.height, shape.width, shape.size}, begin * pixels,
          begin * shape.out_height() * shape.out_width());
  });
}

// Returns the output, the places of the maxima, and a tensor with the input's sizes from dimension
// 1 on. Devices use libtorch's kernels, which need the input itself for that.
Tensors max_pool_kernel(const KernelCall& call) {
  const at::Tensor input = call.tensor(0).contiguous();
  const int64_t size = call.integer(1);
  if (!input.is_cpu()) {
    auto [out, where] = at::max_pool2d_with_indices(input, {size, size}, {size, size});
    return {std::move(out), std::move(where), input};
  }
  const internal::PoolShape shape = pool_shape_of(input, size);
  at::Tensor out = at::empty({input.size(0), input.size(1), shape.out_height(), shape.out_width()},
                             input.options());
  at::Tensor where = at::empty(out.sizes(), size <= internal::kMaxSmallPool ? at::kByte : at::kInt);
  with_pool_types(input, where, [&](auto zero, auto place) {
    using T = decltype(zero);
    const T* from = input.data_ptr<T>();
    T* to = out.data_ptr<T>();
    auto* places = where.data_ptr<decltype(place)>();
    for_pool_planes(shape, [&](const internal::PoolShape& part, int64_t pixel, int64_t window) {
      internal::max_pool_forward(part, from + pixel, to + window, places + window);
    });
  });
  return {std::move(out), std::move(where),
          at::empty({0, input.size(1), input.size(2), input.size(3)}, input.options())};
}

Tensors max_pool_backward_kernel(const KernelCall& call) {
  const at::Tensor grad = call.tensor(0).contiguous();
  const at::Tensor& where = call.tensor(1);
  const at::Tensor& like = call.tensor(2);
  const int64_t size = call.integer(3);
  if (!grad.is_cpu()) {
    return {at::max_pool2d_with_indices_backward(grad, like, {size, size}, {size, size},
                                                 /*padding=*/{0, 0}, /*dilation=*/{1, 1},
                                                 /*ceil_mode=*/false, where)};
  }
  at::Tensor back =
      at::empty({grad.size(0), like.size(1), like.size(2), like.size(3)}, grad.options());
  with_pool_types(grad, where, [&](auto zero, auto place) {
    using T = decltype(zero);
    const T* from = grad.data_ptr<T>();
    T* to = back.data_ptr<T>();
    const auto* places = where.data_ptr<decltype(place)>();
    const internal::PoolShape shape = pool_shape_of(back, size);
    for_pool_planes(shape, [&](const internal::PoolShape& part, int64_t pixel, int64_t window) {
      internal::max_pool_backward(part, from + window, places + window, to + pixel);
    });
  });
  return {std::move(back)};
}

const InternalOperator kMaxPoolOperator(
    "millrace::max_pool2d(Tensor self, int size) -> (Tensor, Tensor, Tensor)", &max_pool_kernel);
const InternalOperator kMaxPoolBackwardOperator(
    "millrace::max_pool2d_backward(Tensor grad, Tensor where, Tensor like, int size) -> Tensor",
    &max_pool_backward_kernel);

LayerGraphs max_pool_graphs(int64_t size) {
  internal::LayerBuilder g;
  const GraphValues y = g.forward.call("millrace::max_pool2d", {g.input, size}, 3);
  return g.finish(y[0],
                  g.backward("millrace::max_pool2d_backward", {g.gradient, y[1], y[2], size}));
}

TensorSpec pooled_spec(const TensorSpec& input, int64_t size) {
  const std::vector<int64_t>& shape = input.sample_shape;
  return {{shape.at(0), shape.at(1) / size, shape.at(2) / size}, input.dtype};
}

}  // namespace

LayerPtr max_pool2d(std::string name, int64_t size) {
  if (size < 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" (max_pool2d): the window must be at least 1, found {}",
                            name, size));
  }
  LayerDefinition layer{.name = std::move(name), .kind = "max_pool2d"};
  layer.outputs = [size](const Layer& self, const TensorSpecs& inputs) {
    const TensorSpec& input = internal::float_input(self, inputs);
    const std::vector<int64_t>& shape = input.sample_shape;
    if (shape.size() != 3 || shape[1] < size || shape[2] < size) {
      internal::refuse_input(
          self, fmt::format("[channels, height, width] with height and width of at least {}", size),
          input);
    }
    return TensorSpecs{pooled_spec(input, size)};
  };
  // One comparison per element of a window.
  layer.flops = [size](const TensorSpecs& inputs) {
    return static_cast<double>(pooled_spec(inputs[0], size).sample_elements() * size * size);
  };
  layer.splits_samples = true;
  layer.row_window = RowWindow{size, size, 0};
  layer.graphs = [size](std::size_t) { return max_pool_graphs(size); };
  return make_graph_layer(std::move(layer));
}

}  // namespace millrace
