// A small vision-language model: a vision transformer turns each image into one vector, which takes
// the place of an image token in a causal language model. The structure follows Liu et al., "Visual
// Instruction Tuning", NeurIPS 2023 (LLaVA), which keeps one vector per patch instead.
#include <fmt/format.h>

#include <string>
#include <utility>
#include <vector>

#include "millrace/methods/dflop/torch/packed.h"
#include "millrace/model/builtin/size_limits.h"
#include "millrace/model/internal/tokens.h"
#include "millrace/model/layers.h"
#include "millrace/model/model.h"

namespace millrace {
namespace {

constexpr double kVlmDeviation = 0.02;  // of the embedding tables

struct VlmTower {
  bool is_encoder = false;
  int64_t layers = 0;
  int64_t width = 0;
  int64_t heads = 0;

  // Of a forward pass: per position in the linear layers, and per pair of positions in attention.
  double position_flops() const { return 6 * pair_flops() * static_cast<double>(width); }
  double pair_flops() const { return 4 * static_cast<double>(layers * width); }
};

// Appends pre-norm transformer blocks after layer `from`, and a last norm.
void append_vlm_tower(Model& model, const VlmTower& tower, int from) {
  const int64_t width = tower.width;
  const std::string prefix = tower.is_encoder ? "encoder." : "lm.";
  for (int64_t i = 1; i <= tower.layers; ++i) {
    const std::string where = fmt::format("{}b{}.", prefix, i);
    model.append(layer_norm(where + "norm1", width));
    const int qkv = model.append(linear(where + "qkv", width, 3 * width));
    if (tower.is_encoder) {
      model.append(patch_attention(where + "attention", width, tower.heads));
    } else {
      model.append(packed_attention(where + "attention", width, tower.heads), {qkv, kModelInput});
    }
    const int out = model.append(linear(where + "out", width, width));
    from = model.append(add(where + "add1"), {out, from});
    model.append(layer_norm(where + "norm2", width));
    model.append(linear(where + "fc1", width, 4 * width));
    model.append(gelu(where + "gelu"));
    const int fc2 = model.append(linear(where + "fc2", 4 * width, width));
    from = model.append(add(where + "add2"), {fc2, from});
  }
  model.append(layer_norm(prefix + "norm", width));
}

}  // namespace

Model vlm(ModelRequest& request) {
  Reader& options = request.options;
  const int64_t heads = internal::size_option(options, "heads", 4);
  const int64_t patch = internal::size_option(options, "patch", 7);
  const VlmTower encoder{true, internal::depth_option(options, "encoder_layers", 3),
                         internal::size_option(options, "encoder_width", 128), heads};
  const VlmTower language{false, internal::depth_option(options, "layers", 4),
                          internal::size_option(options, "width", 128), heads};
  if (encoder.width % heads != 0 || language.width % heads != 0) {
    throw options.error("heads", fmt::format("width = {} and encoder_width = {} must be multiples "
                                             "of heads = {}",
                                             language.width, encoder.width, heads));
  }
  if (request.extra_inputs.size() != 1) {
    throw Error(ErrorCode::kInvalidArgument,
                "the model \"vlm\" expects tokens with images; use a dataset such as "
                "\"captioned-images\"")
        .at_key("data");
  }

  Model model = internal::token_model("vlm", request);
  model.extra_inputs = request.extra_inputs;
  model.extra_inputs[0].dtype = request.dtype;
  model.parameter_dtype = request.dtype;
  model.loss = masked_cross_entropy();

  model.append(image_patches("encoder.patches", patch));
  const std::vector<int64_t> patches = model.output().sample_shape;
  model.append(linear("encoder.embedding", patches[1], encoder.width));
  const int embedded = model.append(
      position_embedding("encoder.positions", patches[0], encoder.width, kVlmDeviation));
  append_vlm_tower(model, encoder, embedded);
  model.append(patch_mean("encoder.mean"));
  const int connector = model.append(linear("encoder.connector", encoder.width, language.width));

  const int merged =
      model.append(packed_embedding("lm.embedding", request.num_classes,
                                    model.input.sample_shape[0], language.width, kVlmDeviation),
                   {connector, kModelInput});
  append_vlm_tower(model, language, merged);
  const int scores =
      model.append(linear("lm.projection", language.width, request.num_classes, /*bias=*/false));
  model.append(unpack_positions("lm.unpack"), {scores, kModelInput});

  const auto num_patches = static_cast<double>(patches[0]);
  model.size_weights = {
      .encoder_layers = connector + 1,
      .per_image = num_patches * (encoder.position_flops() + num_patches * encoder.pair_flops()),
      .per_token = language.position_flops(),
      .per_token_pair = language.pair_flops()};
  internal::check_parameter_count(model, options);
  return model;
}

}  // namespace millrace
