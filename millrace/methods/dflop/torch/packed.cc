#include "millrace/methods/dflop/torch/packed.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/scaled_dot_product_attention.h>
#include <ATen/ops/stack.h>
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <functional>
#include <utility>
#include <vector>

#include "millrace/model/internal/loss_checks.h"
#include "millrace/model/internal/native.h"
#include "millrace/model/loss_kernels.h"
#include "millrace/model/opaque.h"

namespace millrace {
namespace {

struct PackedDefinition {
  const char* kind = "";
  std::size_t num_inputs = 1;
  std::vector<ParameterSpec> parameters{};
  std::function<TensorSpec(const Layer& layer, const TensorSpecs& inputs)> output{};
  // Of the first two inputs at most, then the weights. A third input is the batch's images, which
  // these layers receive only because they need its tokens.
  std::function<at::Tensor(at::TensorList arguments)> function{};
};

// An opaque function with weights, whose output need not have a row per sample.
class PackedLayer final : public Layer {
 public:
  PackedLayer(std::string layer_name, PackedDefinition definition)
      : Layer(std::move(layer_name)),
        definition_(std::move(definition)),
        function_(opaque_function(name(), definition_.function)) {}

  const char* kind() const override { return definition_.kind; }
  std::vector<ParameterSpec> parameters() const override { return definition_.parameters; }
  bool needs_forward_weights() const override { return !definition_.parameters.empty(); }

  TensorSpec output(const TensorSpecs& inputs) const override {
    if (inputs.size() != definition_.num_inputs) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("layer \"{}\" ({}) takes {} input(s), found {}", name(), kind(),
                              definition_.num_inputs, inputs.size()));
    }
    return definition_.output(*this, inputs);
  }

  at::Tensor forward(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                     Tensors& saved) const override {
    Tensors arguments = inputs.slice(0, num_used()).vec();
    arguments.insert(arguments.end(), weights.begin(), weights.end());
    return function_->forward(context, arguments, {}, saved);
  }

  Tensors backward_input(const LayerContext& context, Tensors& saved, const Tensors& /*weights*/,
                         const at::Tensor& grad, bool need_input_gradient,
                         Tensors& kept) const override {
    Tensors gradients = function_->backward_input(context, saved, {}, grad, true, kept);
    kept = at::TensorList(gradients).slice(num_used()).vec();
    gradients.resize(num_used());
    gradients.resize(need_input_gradient ? definition_.num_inputs : 0);
    return gradients;
  }

  void backward_weight(const LayerContext& context, const Tensors& kept,
                       const Tensors& sums) const override {
    function_->backward_weight(context, kept, sums);
  }

 private:
  std::size_t num_used() const { return std::min<std::size_t>(definition_.num_inputs, 2); }

  PackedDefinition definition_;
  LayerPtr function_;
};

// Refuses anything but floating-point rows of `dimensions` dimensions that end in `width`, if set.
TensorSpec packed_rows(const Layer& layer, const TensorSpec& input, std::size_t dimensions,
                       int64_t width = 0) {
  internal::expect_float(layer, input);
  if (!input.dynamic || input.sample_shape.size() != dimensions ||
      (width > 0 && input.sample_shape.back() != width)) {
    internal::refuse_input(layer,
                           fmt::format("packed rows of {} dimension(s){}", dimensions,
                                       width > 0 ? fmt::format(" and width {}", width) : ""),
                           input);
  }
  return input;
}

void expect_padded_tokens(const Layer& layer, const TensorSpec& tokens) {
  if (tokens.dtype != at::kLong || tokens.sample_shape.size() != 1) {
    internal::refuse_input(layer, "tokens, int64 [length]", tokens);
  }
}

TensorSpec attention_rows(const Layer& layer, const TensorSpec& input, std::size_t dimensions,
                          int64_t width, int64_t heads) {
  if (width < 1 || heads < 1 || width % heads != 0) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" ({}): the width must be a multiple of the heads and both "
                            "at least 1, found {} and {}",
                            layer.name(), layer.kind(), width, heads));
  }
  TensorSpec output = packed_rows(layer, input, dimensions, 3 * width);
  output.sample_shape.back() = width;
  return output;
}

// The flat indices of the mask's true elements, ascending.
at::Tensor true_indices(const at::Tensor& mask) { return mask.flatten().nonzero().flatten(); }

// [sequences, length, 3 width] -> [sequences, length, width]
at::Tensor attend_heads(const at::Tensor& qkv, int64_t heads, bool causal) {
  const Tensors parts = qkv.unflatten(2, {3, heads, -1}).permute({2, 0, 3, 1, 4}).unbind(0);
  return at::scaled_dot_product_attention(parts[0], parts[1], parts[2], {}, 0.0, causal)
      .transpose(1, 2)
      .flatten(2);
}

at::Tensor cut_patches(const at::Tensor& tokens, const at::Tensor& images, int64_t patch) {
  const at::Tensor counts = tokens.eq(kImageToken).sum(1, /*keepdim=*/true);
  if (const auto most = counts.max().item<int64_t>(); most > images.size(1)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("a sample has {} image tokens, but the batch holds at most {} images "
                            "per sample",
                            most, images.size(1)));
  }
  const at::Tensor used = at::arange(images.size(1), tokens.options()).lt(counts);
  return images.detach()
      .flatten(0, 1)
      .index_select(0, true_indices(used))
      .unfold(2, patch, patch)
      .unfold(3, patch, patch)  // [images, C, rows, columns, patch, patch]
      .permute({0, 2, 3, 1, 4, 5})
      .flatten(3)
      .flatten(1, 2);
}

// Arguments: image rows, tokens, and the tables of tokens and positions.
at::Tensor embed_packed(at::TensorList arguments) {
  const at::Tensor real = arguments[1].ne(kPaddingToken);
  const at::Tensor tokens = arguments[1].masked_select(real);
  const int64_t vocabulary = arguments[2].size(0);
  if (tokens.lt(kImageToken).logical_or(tokens.ge(vocabulary)).any().item<bool>()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("expected tokens below {}, {} for padding or {} for an image, found "
                            "values from {} to {}",
                            vocabulary, kPaddingToken, kImageToken, tokens.min().item<int64_t>(),
                            tokens.max().item<int64_t>()));
  }
  const at::Tensor positions = real.cumsum(1).sub(1).masked_select(real);
  return arguments[2]
      .index_select(0, tokens.clamp_min(0))
      .index_copy(0, true_indices(tokens.eq(kImageToken)), arguments[0])
      .add(arguments[3].index_select(0, positions));
}

at::Tensor attend_packed(const at::Tensor& qkv, const at::Tensor& tokens, int64_t heads) {
  const at::Tensor lengths = tokens.ne(kPaddingToken).sum(1).contiguous();
  const at::IntArrayRef sizes(lengths.const_data_ptr<int64_t>(),
                              static_cast<std::size_t>(lengths.numel()));
  if (std::ranges::count(sizes, 0) > 0) {
    throw Error(ErrorCode::kInvalidArgument,
                "a sample consists of padding only; each needs at least one token");
  }
  Tensors outputs;
  for (const at::Tensor& sequence : qkv.split_with_sizes(sizes)) {
    outputs.push_back(attend_heads(sequence.unsqueeze(0), heads, /*causal=*/true).squeeze(0));
  }
  return at::cat(outputs);
}

at::Tensor unpack_rows(at::TensorList arguments) {
  const at::Tensor& rows = arguments[0];
  const at::Tensor& tokens = arguments[1];
  return rows.new_zeros({tokens.numel(), rows.size(1)})
      .index_copy(0, true_indices(tokens.ne(kPaddingToken)), rows)
      .unflatten(0, tokens.sizes());
}

class MaskedCrossEntropy final : public LossWithKernels {
 public:
  explicit MaskedCrossEntropy(CpuKernels setting = CpuKernels::kAuto) : kernels_(setting) {}

  const Loss& on_libtorch() const override {
    static const MaskedCrossEntropy loss(CpuKernels::kLibtorch);
    return loss;
  }

  const char* kind() const override { return "masked_cross_entropy"; }

  void check(const TensorSpec& output, const TensorSpec& target) const override {
    if (!internal::is_float(output.dtype) || output.sample_shape.size() != 2 ||
        target != TensorSpec{{output.sample_shape[0]}, at::kLong}) {
      internal::refuse(*this, "a floating-point output [length, classes] and a target [length]",
                       output, target);
    }
  }

  LossSums evaluate(const at::Tensor& output, const at::Tensor& target,
                    at::Tensor* gradient) const override {
    const internal::NativeGuard guard;
    internal::check_batch_of(*this, output, target);
    LossSums sums{.samples = output.size(0)};
    Tensors gradients;
    for (int64_t sample = 0; sample < sums.samples; ++sample) {
      at::Tensor own;
      const LossSums rows = loss_for(*rows_, kernels_)
                                .evaluate(output.select(0, sample), target.select(0, sample),
                                          gradient == nullptr ? nullptr : &own);
      const auto scored = static_cast<double>(std::max<int64_t>(1, rows.samples));
      sums.loss += rows.loss / scored;
      sums.correct += rows.correct;
      if (gradient != nullptr) {
        gradients.push_back(own.div_(scored));
      }
    }
    if (gradient != nullptr) {
      *gradient = at::stack(gradients);
    }
    return sums;
  }

  LossSums evaluate_all(at::TensorList outputs, const at::Tensor& target,
                        Tensors* gradients) const override {
    LossSums sums = Loss::evaluate_all(outputs, target, gradients);
    sums.predictions = target.ne(kPaddingToken).sum().item<int64_t>();
    return sums;
  }

 private:
  CpuKernels kernels_;
  std::unique_ptr<Loss> rows_ = node_cross_entropy();  // skips the rows whose target is -1
};

}  // namespace

LayerPtr image_patches(std::string name, int64_t patch) {
  PackedDefinition layer{.kind = "image_patches", .num_inputs = 2};
  layer.output = [patch](const Layer& self, const TensorSpecs& inputs) {
    expect_padded_tokens(self, inputs[0]);
    internal::expect_float(self, inputs[1]);
    const std::vector<int64_t>& shape = inputs[1].sample_shape;
    if (shape.size() != 4 || patch < 1 || patch > std::min(shape[2], shape[3])) {
      internal::refuse_input(
          self, fmt::format("images [most, C, H, W] of at least {0} x {0} pixels", patch),
          inputs[1], "use a smaller patch");
    }
    return TensorSpec{
        .sample_shape = {(shape[2] / patch) * (shape[3] / patch), shape[1] * patch * patch},
        .dtype = inputs[1].dtype,
        .dynamic = true};
  };
  layer.function = [patch](at::TensorList x) { return cut_patches(x[0], x[1], patch); };
  return std::make_unique<PackedLayer>(std::move(name), std::move(layer));
}

LayerPtr patch_attention(std::string name, int64_t width, int64_t heads) {
  PackedDefinition layer{.kind = "patch_attention"};
  layer.output = [width, heads](const Layer& self, const TensorSpecs& inputs) {
    return attention_rows(self, inputs[0], 2, width, heads);
  };
  layer.function = [heads](at::TensorList x) {
    return attend_heads(x[0], heads, /*causal=*/false);
  };
  return std::make_unique<PackedLayer>(std::move(name), std::move(layer));
}

LayerPtr patch_mean(std::string name) {
  PackedDefinition layer{.kind = "patch_mean"};
  layer.output = [](const Layer& self, const TensorSpecs& inputs) {
    TensorSpec output = packed_rows(self, inputs[0], 2);
    output.sample_shape.erase(output.sample_shape.begin());
    return output;
  };
  layer.function = [](at::TensorList x) { return x[0].mean(1); };
  return std::make_unique<PackedLayer>(std::move(name), std::move(layer));
}

LayerPtr packed_embedding(std::string name, int64_t vocabulary, int64_t length, int64_t width,
                          double deviation) {
  PackedDefinition layer{.kind = "packed_embedding", .num_inputs = 3};
  const double bound = std::sqrt(3.0) * deviation;
  layer.parameters = {{"tokens", {vocabulary, width}, bound},
                      {"positions", {length, width}, bound}};
  layer.output = [length, width](const Layer& self, const TensorSpecs& inputs) {
    expect_padded_tokens(self, inputs[1]);
    if (inputs[1].sample_shape[0] > length) {
      internal::refuse_input(self, fmt::format("at most {} tokens", length), inputs[1]);
    }
    return packed_rows(self, inputs[0], 1, width);
  };
  layer.function = &embed_packed;
  return std::make_unique<PackedLayer>(std::move(name), std::move(layer));
}

LayerPtr packed_attention(std::string name, int64_t width, int64_t heads) {
  PackedDefinition layer{.kind = "packed_attention", .num_inputs = 3};
  layer.output = [width, heads](const Layer& self, const TensorSpecs& inputs) {
    expect_padded_tokens(self, inputs[1]);
    return attention_rows(self, inputs[0], 1, width, heads);
  };
  layer.function = [heads](at::TensorList x) { return attend_packed(x[0], x[1], heads); };
  return std::make_unique<PackedLayer>(std::move(name), std::move(layer));
}

LayerPtr unpack_positions(std::string name) {
  PackedDefinition layer{.kind = "unpack_positions", .num_inputs = 3};
  layer.output = [](const Layer& self, const TensorSpecs& inputs) {
    expect_padded_tokens(self, inputs[1]);
    const TensorSpec rows = packed_rows(self, inputs[0], 1);
    return TensorSpec{{inputs[1].sample_shape[0], rows.sample_shape[0]}, rows.dtype};
  };
  layer.function = &unpack_rows;
  return std::make_unique<PackedLayer>(std::move(name), std::move(layer));
}

std::unique_ptr<Loss> masked_cross_entropy() { return std::make_unique<MaskedCrossEntropy>(); }

}  // namespace millrace
