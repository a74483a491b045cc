// The model, data and loss that training uses.
#include "millrace/methods/diffusion/torch/diffusion.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/ones.h>
#include <gmock/gmock.h>

#include <array>
#include <numbers>

#include "millrace/methods/diffusion/torch/noised_images.h"
#include "millrace/model/stage.h"
#include "tests/methods/diffusion/torch/small_dit.h"

namespace millrace {
namespace {

using testing::largest_gap;
using testing::SmallDit;

constexpr std::array<int64_t, 3> kNoisedIndices = {4, 0, 2};

DataSplits clean_images() {
  const Document options = parse_json(
      R"({"samples": 8, "test_samples": 8, "classes": 3, "channels": 2, "height": 6, "width": 8})",
      "options");
  Reader reader(options);
  return find_dataset("synthetic").make(reader, 1);
}

Batch three_samples(const Dataset& data) { return data.get(kNoisedIndices.data(), 3, at::kDouble); }

TEST(DiffusionTraining, TokensAreSquaresRowByRow) {
  const SmallDit dit;
  const at::Tensor images = at::arange(96, at::kDouble).view({1, 2, 6, 8});
  const at::Tensor tokens = diffusion_of(dit.model)->to_tokens(images);
  EXPECT_TRUE(tokens[0][6].equal(images[0].narrow(1, 2, 2).narrow(2, 4, 2).flatten()));
  EXPECT_TRUE(diffusion_of(dit.model)->to_images(tokens).equal(images));
}

TEST(DiffusionTraining, TheVelocityLeadsBackToTheImage) {
  const SmallDit dit;
  const Diffusion& diffusion = *diffusion_of(dit.model);
  const Batch clean = three_samples(*clean_images().train);
  const Batch batch = three_samples(*with_noise(clean_images(), diffusion, 1).train);
  // The lowest frequency is a quarter turn per unit of time.
  const at::Tensor cosine = batch.input.narrow(2, SmallDit::kTokenElements, 1);
  const at::Tensor sine = batch.input.narrow(2, SmallDit::kTokenElements + 8, 1);
  const at::Tensor time = sine.atan2(cosine).div(std::numbers::pi / 2);
  const at::Tensor noisy = batch.input.narrow(2, 0, SmallDit::kTokenElements);
  EXPECT_LT(largest_gap(diffusion.to_images(noisy.sub(time.mul(batch.target))), clean.input),
            1e-12);
  const at::Tensor one_hot = batch.input.select(1, 5).narrow(1, SmallDit::kTokenElements + 16, 3);
  EXPECT_TRUE(one_hot.argmax(1).equal(clean.target));
  // The mean square of 288 standard normal draws has a deviation of 0.083.
  const at::Tensor noise = batch.target.add(diffusion.to_tokens(clean.input));
  EXPECT_NEAR(noise.square().mean().item<double>(), 1, 0.5);
}

TEST(DiffusionTraining, NoiseDependsOnTheEpochAndNotOnTheBatch) {
  const SmallDit dit;
  const DataSplits data = with_noise(clean_images(), *diffusion_of(dit.model), 1);
  const Batch first = three_samples(*data.train->in_epoch(1, 0));
  const Batch alone = data.train->in_epoch(1, 0)->get(&kNoisedIndices[2], 1, at::kDouble);
  EXPECT_TRUE(alone.input[0].equal(first.input[2]));
  EXPECT_TRUE(alone.target[0].equal(first.target[2]));
  EXPECT_FALSE(three_samples(*data.train->in_epoch(1, 1)).target.equal(first.target));
}

TEST(DiffusionTraining, OutputAndLossEqualTheReference) {
  const SmallDit dit;
  const Batch batch = three_samples(*with_noise(clean_images(), *diffusion_of(dit.model), 1).test);
  const Stage stage(dit.model, 0, static_cast<int>(dit.model.layers.size()));
  const at::Tensor flat = stage.new_flat();
  for (const ParameterSlot& slot : stage.slots()) {
    flat.narrow(0, slot.offset, slot.elements).copy_(dit.weights.at(slot.name).flatten());
  }
  Stash stash;
  LossSums sums;
  const Tensors outputs = stage.forward({.training = false}, batch.inputs(), stage.views(flat),
                                        batch.target, stash, sums);
  ASSERT_EQ(outputs.size(), 1U);

  const at::Tensor expected =
      testing::ReferenceDit(dit.weights)
          .forward(batch.input, at::ones({SmallDit::kTokens, SmallDit::kTokens}, at::kBool));
  EXPECT_LT(largest_gap(outputs[0], expected), 1e-10);
  EXPECT_NEAR(sums.loss / sums.weight, expected.sub(batch.target).square().mean().item<double>(),
              1e-10);
  EXPECT_EQ(sums.predictions, 0);
}

TEST(DiffusionTraining, DataThatDoesNotFitIsRejected) {
  const auto expect_error = [](const TensorSpec& input, const char* text) {
    const Document options = parse_json("{}", "options");
    Reader reader(options);
    ModelRequest request{reader, input, 10, at::kFloat};
    EXPECT_THAT([&] { find_model("dit").make(request); },
                ::testing::ThrowsMessage<Error>(::testing::HasSubstr(text)));
  };
  expect_error({{1, 28, 30}, at::kFloat}, "token_size");
  expect_error({{64}, at::kLong}, "choose a dataset of images");
}

}  // namespace
}  // namespace millrace
