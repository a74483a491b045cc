#include "millrace/methods/dflop/torch/balanced_feed.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <utility>

#include "millrace/methods/dflop/torch/packed.h"

namespace millrace {
namespace {

DataSplits captioned_synthetic_images() {
  const Document document = parse_json(
      R"({"images": "synthetic", "samples": 30, "max_images": 6, "max_words": 40})", "[data]");
  Reader options(document);
  return find_dataset("captioned-images").make(options, 1);
}

TEST(BalancedFeed, TheDatasetsSizesAndTargetsMatchItsTokens) {
  const DataSplits data = captioned_synthetic_images();
  for (int64_t index = 0; index < data.train->size(); ++index) {
    const Batch sample = data.train->get(&index, 1, at::kFloat);
    const SampleSize size = *data.train->sample_size(index);
    const at::Tensor is_image = sample.input.eq(kImageToken);
    EXPECT_EQ(is_image.sum().item<int64_t>(), size.images);
    EXPECT_EQ(sample.input.ne(kPaddingToken).sum().item<int64_t>(), size.tokens);
    EXPECT_TRUE(sample.target.ne(kPaddingToken).equal(is_image));
    EXPECT_EQ(sample.extra[0].flatten(2).ne(0).any(2).sum().item<int64_t>(), size.images);
  }
}

// Steps of 14, 14 and 2 samples, of which the feed starts at the second.
TEST(BalancedFeed, AStepsMicrobatchesHoldExactlyItsSamples) {
  constexpr int64_t kBatch = 14;
  constexpr int64_t kParts = 4;
  const DataSplits data = captioned_synthetic_images();
  const auto order = SampleOrder(30, kBatch, 1).shared_epoch(0);
  const Model model{};
  const BalancedFeed feed(*data.train, *data.train, order, kBatch, 1,
                          {kParts, true, {{0, 2}, {1, 3}}}, model);
  const auto append_rows = [](const Batch& batch, std::vector<std::vector<int64_t>>& rows) {
    for (const at::Tensor& row : batch.input.unbind(0)) {
      const int64_t* tokens = row.const_data_ptr<int64_t>();
      rows.emplace_back(tokens, tokens + row.numel());
    }
  };
  for (const auto& [step, samples] : {std::pair<int64_t, int64_t>(0, 14), {1, 2}}) {
    EXPECT_EQ(feed.step_samples(step), samples);
    std::vector<std::vector<int64_t>> found;
    for (int64_t part = 0; part < kParts; ++part) {
      const int64_t microbatch = step * kParts + part;
      EXPECT_EQ(feed.first_place(microbatch), std::ssize(found));
      EXPECT_EQ(feed.part_samples(microbatch) > 0, part < samples);
      if (feed.part_samples(microbatch) > 0) {
        append_rows(feed.part(microbatch), found);
      }
    }
    std::vector<std::vector<int64_t>> expected;
    append_rows(data.train->get(order->data() + (step + 1) * kBatch, samples, at::kFloat),
                expected);
    std::ranges::sort(found);
    std::ranges::sort(expected);
    EXPECT_EQ(found, expected);
  }
  EXPECT_EQ(feed.step_samples(2), 0);
  EXPECT_EQ(feed.part_samples(2 * kParts), 0);
}

}  // namespace
}  // namespace millrace
