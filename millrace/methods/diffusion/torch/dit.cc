// A diffusion transformer after Peebles and Xie, "Scalable Diffusion Models with Transformers",
// ICCV 2023. Our simplification: time and class enter through the token embedding instead of
// adaptive layer norms, so only the tokens' hidden states pass from block to block.
#include <fmt/format.h>

#include <memory>
#include <utility>

#include "millrace/methods/diffusion/torch/diffusion.h"
#include "millrace/model/builtin/size_limits.h"
#include "millrace/model/layers.h"
#include "millrace/model/model.h"

namespace millrace {
namespace {

// Comparable to an embedded token, so that a short run can tell positions apart from the start.
constexpr double kDitPositionDeviation = 0.3;

int append_dit_block(Model& model, const std::string& prefix, int input, int64_t width,
                     int64_t heads) {
  model.append(layer_norm(prefix + "norm1", width));
  model.append(linear(prefix + "qkv", width, 3 * width));
  model.append(attention(prefix + "attention", width, heads, /*causal=*/false));
  const int attended = model.append(linear(prefix + "out", width, width));
  const int middle = model.append(add(prefix + "add1"), {attended, input});
  model.append(layer_norm(prefix + "norm2", width));
  model.append(linear(prefix + "fc1", width, 4 * width));
  model.append(gelu(prefix + "gelu"));
  const int mixed = model.append(linear(prefix + "fc2", 4 * width, width));
  return model.append(add(prefix + "add2"), {mixed, middle});
}

Diffusion tokenize_images(const ModelRequest& request, int64_t token_size) {
  const std::vector<int64_t>& shape = request.input.sample_shape;
  if (shape.size() != 3 || !at::isFloatingType(request.input.dtype)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("the model \"dit\" takes images [channels, height, width], but the "
                            "data has {}; choose a dataset of images",
                            to_string(request.input)))
        .at_key("data");
  }
  if (shape[1] % token_size != 0 || shape[2] % token_size != 0) {
    throw request.options.error(
        "token_size", fmt::format("{} does not divide the images' height {} and width {}; choose "
                                  "a divisor of both, or resize the images",
                                  token_size, shape[1], shape[2]));
  }
  return {.channels = shape[0],
          .token_rows = shape[1] / token_size,
          .token_columns = shape[2] / token_size,
          .token_size = token_size,
          .classes = request.num_classes};
}

}  // namespace

Model dit(ModelRequest& request) {
  const int64_t layers = internal::depth_option(request.options, "layers", 4);
  const int64_t width = internal::size_option(request.options, "width", 64);
  const int64_t heads = internal::size_option(request.options, "heads", 4);
  const int64_t token_size = internal::size_option(request.options, "token_size", 4);
  if (width % heads != 0) {
    throw request.options.error(
        "heads", fmt::format("width = {} is not a multiple of heads = {}", width, heads));
  }
  Diffusion diffusion = tokenize_images(request, token_size);
  diffusion.heads = heads;

  Model model;
  model.name = "dit";
  model.input = diffusion.input(request.input.dtype);
  model.target = diffusion.target(request.input.dtype);
  model.loss = velocity_loss();
  model.append(linear("embedding", model.input.sample_shape[1], width));
  int x = model.append(
      position_embedding("positions", diffusion.tokens(), width, kDitPositionDeviation));
  for (int64_t i = 1; i <= layers; ++i) {
    diffusion.block_starts.push_back(x + 1);
    x = append_dit_block(model, fmt::format("b{}.", i), x, width, heads);
  }
  model.append(layer_norm("norm", width));
  model.append(linear("projection", width, diffusion.token_elements()));
  internal::check_parameter_count(model, request.options);
  model.method_data = std::move(diffusion);
  return model;
}

}  // namespace millrace
