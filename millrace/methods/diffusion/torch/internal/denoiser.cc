#include "millrace/methods/diffusion/torch/internal/denoiser.h"

#include <ATen/ops/scaled_dot_product_attention.h>

#include <map>
#include <string_view>

#include "millrace/methods/diffusion/torch/diffusion.h"
#include "millrace/model/kernel_settings.h"

namespace millrace::internal {
namespace {

// `projected` is [B, n, 3 width]: each token's query, key and value.
at::Tensor attend_to_image(const at::Tensor& projected, int64_t heads, int64_t block,
                           const KeyValueSource& source) {
  const int64_t width = projected.size(2) / 3;
  const auto by_head = [heads, width](const at::Tensor& rows, int64_t first_column) {
    return rows.narrow(2, first_column, width).unflatten(2, {heads, width / heads}).transpose(1, 2);
  };
  const at::Tensor image = source(block, projected.narrow(2, width, 2 * width).contiguous());
  return at::scaled_dot_product_attention(by_head(projected, 0), by_head(image, 0),
                                          by_head(image, width))
      .transpose(1, 2)
      .flatten(2)
      .contiguous();
}

}  // namespace

Denoiser::Denoiser(const Model& model, RowRange blocks, const ParameterReader& read)
    : model_(&model),
      first_block_(blocks.begin),
      first_layer_(blocks.begin == 0 ? 0 : diffusion_of(model)->block_starts.at(blocks.begin)) {
  const int end = blocks.end == diffusion().blocks() ? static_cast<int>(model.layers.size())
                                                     : diffusion().block_starts.at(blocks.end);
  for (int index = first_layer_; index < end; ++index) {
    const Layer& layer = *model.layers[index];
    Tensors& weights = weights_.emplace_back();
    for (const ParameterSpec& parameter : layer.parameters()) {
      weights.push_back(read(layer.tensor_name(parameter.name)).view(parameter.shape));
    }
  }
}

// Only attention and the position embedding depend on which tokens these are. All other layers run
// as in evaluation.
at::Tensor Denoiser::forward(const at::Tensor& input, RowRange tokens,
                             const KeyValueSource& source) const {
  static_assert(kModelInput == -1);
  std::map<int, at::Tensor> outputs = {{first_layer_ - 1, input}};  // by layer
  LayerContext context{.training = false};
  set_kernel_settings(context, *model_);
  int64_t block = first_block_;
  int index = first_layer_;
  for (const Tensors& weights : weights_) {
    if (block < diffusion().blocks() && index == diffusion().block_starts[block]) {
      outputs.erase(outputs.begin(), outputs.find(index - 1));  // no skip connection enters a block
    }
    Tensors inputs;
    for (const int producer : model_->inputs_of(index)) {
      inputs.push_back(outputs.at(producer));
    }
    const Layer& layer = *model_->layers[index];
    const std::string_view kind = layer.kind();
    at::Tensor& output = outputs[index++];
    if (kind == "attention") {
      output = attend_to_image(inputs[0], diffusion().heads, block++, source);
    } else if (kind == "position_embedding") {
      output = inputs[0].add(select_tokens(weights[0].unsqueeze(0), tokens));
    } else {
      Tensors saved;
      output = layer.forward(context, inputs, weights, saved);
    }
  }
  return outputs.at(index - 1).contiguous();
}

int64_t Denoiser::parameter_bytes() const {
  int64_t bytes = 0;
  for (const Tensors& weights : weights_) {
    for (const at::Tensor& weight : weights) {
      bytes += static_cast<int64_t>(weight.nbytes());
    }
  }
  return bytes;
}

}  // namespace millrace::internal
