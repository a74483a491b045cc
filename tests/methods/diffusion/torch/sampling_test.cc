#include "millrace/methods/diffusion/torch/sampling.h"

#include <ATen/ops/full.h>
#include <ATen/ops/ones.h>
#include <gmock/gmock.h>

#include <mutex>
#include <vector>

#include "millrace/comm/inproc/inproc.h"
#include "millrace/methods/diffusion/torch/diffusion.h"
#include "tests/methods/diffusion/torch/small_dit.h"

namespace millrace {
namespace {

using testing::largest_gap;
using testing::SmallDit;

constexpr int64_t kSampledImages = 4;
constexpr int64_t kSampledSteps = 5;

struct SamplingCase {
  std::string method;
  int ranks = 1;
  int patches = 1;
  int64_t warmup_steps = 1;

  // The papers' rules. Patch m of M begins at token floor(m T / M).
  bool is_fresh(int64_t step, int64_t query, int64_t key) const {
    const auto patch_of = [this](int64_t token) {
      return ((token + 1) * patches - 1) / SmallDit::kTokens;
    };
    return step < warmup_steps || patch_of(key) == patch_of(query) ||
           (method == "pipefusion" && key < query);
  }
};

// Twelve tokens do not divide into five patches, nor four blocks among three ranks.
std::vector<SamplingCase> stale_cases() {
  return {{"pipefusion", 1, 3, 1},   {"pipefusion", 2, 2, 1},  {"pipefusion", 3, 5, 2},
          {"pipefusion", 4, 2, 1},   {"pipefusion", 4, 12, 4}, {"distrifusion", 2, 2, 1},
          {"distrifusion", 5, 5, 2}, {"distrifusion", 3, 3, 4}};
}

SampledImages sample_case(const SmallDit& dit, const SamplingCase& run,
                          const std::function<void(const AttentionRecord&)>& on_attention = {}) {
  InprocWorld world(run.ranks, 60);
  return sample_images(dit.model, [&dit](const std::string& name) { return dit.weights.at(name); },
                       world,
                       {.method = run.method,
                        .images = kSampledImages,
                        .steps = kSampledSteps,
                        .warmup_steps = run.warmup_steps,
                        .patches = run.patches,
                        .on_attention = on_attention});
}

at::Tensor reference_images(const SmallDit& dit, const SamplingCase& run,
                            const SampledImages& start) {
  const Diffusion& diffusion = *diffusion_of(dit.model);
  testing::ReferenceDit reference(dit.weights);
  at::Tensor x = diffusion.to_tokens(start.noise);
  for (int64_t step = 0; step < kSampledSteps; ++step) {
    const at::Tensor is_fresh = at::ones({SmallDit::kTokens, SmallDit::kTokens}, at::kBool);
    bool* entry = is_fresh.data_ptr<bool>();
    for (int64_t query = 0; query < SmallDit::kTokens; ++query) {
      for (int64_t key = 0; key < SmallDit::kTokens; ++key) {
        *entry++ = run.is_fresh(step, query, key);
      }
    }
    const double time = static_cast<double>(kSampledSteps - step) / kSampledSteps;
    const at::Tensor input =
        diffusion.conditioned(x, at::full({kSampledImages}, time, at::kDouble), start.labels);
    x = x.sub(reference.forward(input, is_fresh).div(kSampledSteps));
  }
  return diffusion.to_images(x);
}

// Values are of order 1, and float64 rounds at 1e-16.
constexpr double kSamplingTolerance = 1e-10;

TEST(ImageSampling, SerialEqualsTheReference) {
  const SmallDit dit;
  const SamplingCase serial{"serial"};
  const SampledImages sampled = sample_case(dit, serial);
  EXPECT_LT(largest_gap(sampled.images, reference_images(dit, serial, sampled)),
            kSamplingTolerance);
  EXPECT_EQ(sampled.labels[2].item<int64_t>(), 2);
  EXPECT_EQ(sampled.labels[3].item<int64_t>(), 0);
}

TEST(ImageSampling, StaleMethodsEqualTheReferenceAndDifferFromSerial) {
  const SmallDit dit;
  const at::Tensor serial = sample_case(dit, {"serial"}).images;
  for (const SamplingCase& run : stale_cases()) {
    SCOPED_TRACE(run.method + " on " + std::to_string(run.ranks));
    const SampledImages sampled = sample_case(dit, run);
    EXPECT_LT(largest_gap(sampled.images, reference_images(dit, run, sampled)), kSamplingTolerance);
    EXPECT_GT(largest_gap(sampled.images, serial), 1000 * kSamplingTolerance);
  }
}

TEST(ImageSampling, WithoutStalenessTheResultIsSerial) {
  for (const at::ScalarType dtype : {at::kFloat, at::kDouble}) {
    const SmallDit dit(dtype);
    const at::Tensor serial = sample_case(dit, {"serial"}).images;
    EXPECT_TRUE(sample_case(dit, {"pipefusion", 1, 1, 1}).images.equal(serial));
    EXPECT_TRUE(sample_case(dit, {"pipefusion", 3, 1, 1}).images.equal(serial));
    EXPECT_TRUE(sample_case(dit, {"pipefusion", 4, 4, kSampledSteps}).images.equal(serial));
    EXPECT_TRUE(sample_case(dit, {"distrifusion", 1, 1, 1}).images.equal(serial));
  }
  // Its matrix products have other shapes, so they may round differently.
  const SmallDit dit;
  EXPECT_LT(largest_gap(sample_case(dit, {"distrifusion", 3, 3, kSampledSteps}).images,
                        sample_case(dit, {"serial"}).images),
            kSamplingTolerance);
}

TEST(ImageSampling, EveryKeyHasTheAgeOfItsRule) {
  const SmallDit dit;
  for (const SamplingCase& run : stale_cases()) {
    SCOPED_TRACE(run.method + " on " + std::to_string(run.ranks));
    std::mutex mutex;
    std::vector<AttentionRecord> records;
    sample_case(dit, run, [&](const AttentionRecord& record) {
      const std::lock_guard lock(mutex);
      records.push_back(record);
    });
    int64_t queries = 0;
    for (const AttentionRecord& record : records) {
      for (int64_t query = record.queries.begin; query < record.queries.end; ++query, ++queries) {
        for (int64_t key = 0; key < SmallDit::kTokens; ++key) {
          ASSERT_EQ(record.ages.at(key), run.is_fresh(record.step, query, key) ? 0 : 1);
        }
      }
    }
    EXPECT_EQ(queries, kSampledSteps * SmallDit::kBlocks * SmallDit::kTokens);
  }
}

constexpr int64_t kHiddenBytes = kSampledImages * SmallDit::kTokens * SmallDit::kWidth * 8;
constexpr int64_t kLatentBytes = kSampledImages * SmallDit::kTokens * SmallDit::kTokenElements * 8;

TEST(ImageSampling, APipeFusionRankHoldsItsBlocksAndMovesTwoHiddenStatesPerStep) {
  constexpr int64_t kWidth = SmallDit::kWidth;
  const SmallDit dit;
  const std::vector<SamplingUsage> ranks = sample_case(dit, {"pipefusion", 4, 4, 1}).ranks;
  ASSERT_EQ(ranks.size(), 4U);
  for (const SamplingUsage& middle : {ranks[1], ranks[2]}) {
    EXPECT_EQ(middle.sent_bytes, kSampledSteps * kHiddenBytes);
    EXPECT_EQ(middle.received_bytes, kSampledSteps * kHiddenBytes);
    EXPECT_EQ(middle.parameter_bytes, (12 * kWidth * kWidth + 13 * kWidth) * 8);
  }
  EXPECT_EQ(ranks[3].sent_bytes, kSampledSteps * kLatentBytes);
  EXPECT_EQ(ranks[0].received_bytes, kSampledSteps * kLatentBytes);
  int64_t parameter_bytes = 0;
  for (const SamplingUsage& rank : ranks) {
    EXPECT_EQ(rank.cache_bytes, 2 * kHiddenBytes);
    parameter_bytes += rank.parameter_bytes;
  }
  EXPECT_EQ(parameter_bytes, dit.model.num_parameters() * 8);
}

TEST(ImageSampling, PipeFusionsTrafficIsIndependentOfBlocksPerRankPatchesAndWarmUp) {
  const SmallDit dit;
  const std::vector<SamplingUsage> four = sample_case(dit, {"pipefusion", 4, 4, 1}).ranks;
  const std::vector<SamplingUsage> two = sample_case(dit, {"pipefusion", 2, 5, 2}).ranks;
  ASSERT_EQ(four.size(), 4U);
  ASSERT_EQ(two.size(), 2U);
  EXPECT_EQ(two[0].sent_bytes, kSampledSteps * kHiddenBytes);
  EXPECT_EQ(two[1].received_bytes, kSampledSteps * kHiddenBytes);
  EXPECT_EQ(two[1].sent_bytes, kSampledSteps * kLatentBytes);
  for (std::size_t rank = 0; rank < two.size(); ++rank) {
    EXPECT_EQ(two[rank].cache_bytes, 2 * 2 * kHiddenBytes);
    EXPECT_EQ(two[rank].parameter_bytes,
              four[2 * rank].parameter_bytes + four[2 * rank + 1].parameter_bytes);
  }
}

TEST(ImageSampling, ADistriFusionRankHoldsAllAndGathersInEveryBlock) {
  const SmallDit dit;
  const std::vector<SamplingUsage> ranks = sample_case(dit, {"distrifusion", 4, 4, 1}).ranks;
  ASSERT_EQ(ranks.size(), 4U);
  // The others' three quarters. Nobody needs the last step's.
  const int64_t gathered = (kSampledSteps - 1) * SmallDit::kBlocks * 2 * kHiddenBytes * 3 / 4;
  EXPECT_EQ(ranks[1].received_bytes, gathered);
  EXPECT_EQ(ranks[1].sent_bytes, gathered + kLatentBytes / 4);
  EXPECT_EQ(ranks[0].sent_bytes, gathered);
  for (const SamplingUsage& rank : ranks) {
    EXPECT_EQ(rank.cache_bytes, SmallDit::kBlocks * 2 * kHiddenBytes);
    EXPECT_EQ(rank.parameter_bytes, dit.model.num_parameters() * 8);
  }
}

TEST(ImageSampling, WhatCannotBeDividedIsRejected) {
  SmallDit dit;
  const auto expect_error = [&dit](const SamplingCase& run, const char* text) {
    EXPECT_THAT([&] { sample_case(dit, run); },
                ::testing::ThrowsMessage<Error>(::testing::HasSubstr(text)));
  };
  expect_error({"pipefusion", 5, 5, 1}, "pass --workers 4");
  expect_error({"pipefusion", 2, 13, 1}, "pass --patches 12");
  expect_error({"pipefusion", 2, 2, 6}, "pass --warmup-steps 5");
  expect_error({"distrifusion", 13, 13, 1}, "pass --workers 12");
  expect_error({"serial", 2, 1, 1}, "pass --workers 1");
  dit.model.method_data.reset();
  expect_error({"serial"}, "no diffusion model");
}

}  // namespace
}  // namespace millrace
