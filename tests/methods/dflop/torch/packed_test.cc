// The model vlm on packed rows, against plain autograd on one sample at a time.
#include "millrace/methods/dflop/torch/packed.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/gelu.h>
#include <ATen/ops/layer_norm.h>
#include <ATen/ops/stack.h>
#include <ATen/ops/tensor.h>
#include <gmock/gmock.h>

#include <cmath>
#include <map>

#include "millrace/model/stage.h"
#include "tests/model/reference.h"

namespace millrace::testing {
namespace {

using VlmWeights = std::map<std::string, at::Tensor>;

// Three samples of 6 positions, with padding on either side. Images are [2, 4, 5].
Batch padded_vlm_batch() {
  const auto rows = [](const std::vector<int64_t>& values) {
    return at::tensor(values, at::kLong).view({3, 6});
  };
  return {rows({-1, -1, -1, 4, 2, -2, 3, -2, 0, -2, 1, -2, -2, 2, -1, -1, -1, -1}),
          rows({-1, -1, -1, -1, -1, 1, -1, 0, -1, 1, -1, 2, 2, 4, -1, -1, -1, -1}),
          {random_tensor({3, 3, 2, 4, 5}, at::kDouble, 1)}};
}

Model small_vlm(const TensorSpecs& extra_inputs = {TensorSpec{{3, 2, 4, 5}}}) {
  const Document document = parse_json(
      R"({"layers": 1, "width": 8, "encoder_layers": 1, "encoder_width": 4, "heads": 2, "patch": 2})",
      "[model]");
  Reader options(document);
  ModelRequest request{options, {{6}, at::kLong}, 5, at::kDouble, extra_inputs};
  return find_model("vlm").make(request);
}

at::Tensor plain_linear(const VlmWeights& w, const std::string& layer, const at::Tensor& x) {
  return x.matmul(w.at(layer + ".weight").t()).add(w.at(layer + ".bias"));
}

at::Tensor plain_norm(const VlmWeights& w, const std::string& layer, const at::Tensor& x) {
  return at::layer_norm(x, {x.size(1)}, w.at(layer + ".weight"), w.at(layer + ".bias"));
}

// One block with two heads and the last norm, on one sequence [length, width].
at::Tensor plain_tower(const VlmWeights& w, const std::string& part, at::Tensor x) {
  const std::string block = part + ".b1.";
  const Tensors qkv = plain_linear(w, block + "qkv", plain_norm(w, block + "norm1", x)).chunk(6, 1);
  Tensors heads;
  for (std::size_t h = 0; h < 2; ++h) {
    at::Tensor scores =
        qkv[h].mm(qkv[2 + h].t()).div(std::sqrt(static_cast<double>(qkv[h].size(1)))).exp();
    if (part == "lm") {
      scores = scores.tril();
    }
    heads.push_back(scores.div(scores.sum(1, true)).mm(qkv[4 + h]));
  }
  x = x.add(plain_linear(w, block + "out", at::cat(heads, 1)));
  const at::Tensor hidden = plain_linear(w, block + "fc1", plain_norm(w, block + "norm2", x));
  return plain_norm(w, part + ".norm", x.add(plain_linear(w, block + "fc2", at::gelu(hidden))));
}

at::Tensor plain_image_vector(const VlmWeights& w, const at::Tensor& image) {
  Tensors patches;
  for (int64_t p = 0; p < 4; ++p) {
    patches.push_back(image.narrow(1, p / 2 * 2, 2).narrow(2, p % 2 * 2, 2).flatten());
  }
  const at::Tensor x = plain_linear(w, "encoder.embedding", at::stack(patches))
                           .add(w.at("encoder.positions.weight"));
  return plain_linear(w, "encoder.connector", plain_tower(w, "encoder", x).mean(0));
}

at::Tensor plain_sample_loss(const VlmWeights& w, const Batch& batch, int64_t sample) {
  Tensors rows;
  std::map<int64_t, int64_t> targets;  // by row
  int64_t image = 0;
  for (int64_t t = 0; t < batch.input.size(1); ++t) {
    const auto token = batch.input[sample][t].item<int64_t>();
    if (token == kPaddingToken) {
      continue;
    }
    const int64_t row = std::ssize(rows);
    const at::Tensor content = token == kImageToken
                                   ? plain_image_vector(w, batch.extra[0][sample][image++])
                                   : w.at("lm.embedding.tokens")[token];
    rows.push_back(content.add(w.at("lm.embedding.positions")[row]));
    if (const auto target = batch.target[sample][t].item<int64_t>(); target != kPaddingToken) {
      targets[row] = target;
    }
  }
  const at::Tensor log_p =
      plain_tower(w, "lm", at::stack(rows)).mm(w.at("lm.projection.weight").t()).log_softmax(1);
  Tensors losses;
  for (const auto& [row, target] : targets) {
    losses.push_back(log_p[row][target].neg());
  }
  return at::stack(losses).mean();
}

struct VlmPass {
  VlmPass() { stage.initialize(flat, 1); }

  LossSums run(const Batch& batch) {
    Stash stash;
    LossSums loss;
    stage.forward({}, batch.inputs(), stage.views(flat), batch.target, stash, loss);
    stage.backward(stash, stage.views(flat), {}, stage.views(sums));
    return loss;
  }

  Model model = small_vlm();
  Stage stage{model, 0, static_cast<int>(model.layers.size())};
  at::Tensor flat = stage.new_flat();
  at::Tensor sums = stage.new_flat();
};

TEST(PackedVlm, LossAndGradientsEqualThoseOfSingleSamples) {
  VlmPass pass;
  const Batch batch = padded_vlm_batch();
  const LossSums loss = pass.run(batch);
  EXPECT_EQ(loss.samples, 3);
  EXPECT_EQ(loss.predictions, 6);

  const std::vector<ParameterSlot>& slots = pass.stage.slots();
  const auto view = [](const at::Tensor& flat, const ParameterSlot& slot) {
    return flat.narrow(0, slot.offset, slot.elements).view(slot.shape);
  };
  const Differentiated expected = by_autograd(
      [&](const Tensors& leaves) {
        VlmWeights w;
        for (const ParameterSlot& slot : slots) {
          w[slot.name] = view(leaves[0], slot);
        }
        return plain_sample_loss(w, batch, 0)
            .add(plain_sample_loss(w, batch, 1))
            .add(plain_sample_loss(w, batch, 2));
      },
      {pass.flat}, pass.flat.new_ones({}));
  EXPECT_NEAR(loss.loss, expected.value.item<double>(), 1e-11);
  // Layer norms of rows with a deviation of 0.02 magnify rounding errors.
  for (const ParameterSlot& slot : slots) {
    EXPECT_LE(difference(view(pass.sums, slot), view(expected.gradients[0], slot)), 1e-10)
        << slot.name;
  }
}

TEST(PackedVlm, TheEncoderEndsAtTheConnector) {
  const Model model = small_vlm();
  const auto first = static_cast<std::size_t>(model.size_weights.encoder_layers);
  EXPECT_EQ(model.layers.at(first - 1)->name(), "encoder.connector");
  EXPECT_EQ(model.layers.at(first)->name(), "lm.embedding");
}

TEST(PackedVlm, RejectsDataThatDoesNotFit) {
  using ::testing::HasSubstr;
  EXPECT_THAT(message_of([] { small_vlm({}); }), HasSubstr("captioned-images"));
  EXPECT_THAT(message_of([] { small_vlm({TensorSpec{{3, 2, 1, 5}}}); }), HasSubstr("patch"));
  const auto with_second_sample_of = [](int64_t token) {
    const Batch batch = padded_vlm_batch();
    batch.input.select(0, 1).fill_(token);
    return message_of([&batch] { VlmPass().run(batch); });
  };
  EXPECT_THAT(with_second_sample_of(5), HasSubstr("tokens below 5"));
  EXPECT_THAT(with_second_sample_of(kImageToken), HasSubstr("6 image tokens"));
  EXPECT_THAT(with_second_sample_of(kPaddingToken), HasSubstr("padding only"));
}

TEST(MaskedCrossEntropy, OnLibtorchsKernelsAgreesWithMillraces) {
  const at::Tensor logits = random_tensor({6, 37}, at::kFloat, 1).mul(3);
  const at::Tensor masked = logits.argmax(1);
  masked.narrow(0, 0, 2).add_(1).remainder_(37);  // two wrong predictions
  masked.narrow(0, 4, 2).fill_(-1);
  expect_same_on_libtorch(*masked_cross_entropy(), logits.view({3, 2, 37}), masked.view({3, 2}), 2);
}

}  // namespace
}  // namespace millrace::testing
