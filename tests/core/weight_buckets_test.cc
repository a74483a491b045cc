#include "millrace/core/weight_buckets.h"

#include <gmock/gmock.h>

#include <algorithm>
#include <map>
#include <numeric>
#include <string>
#include <vector>

namespace millrace {
namespace {

// Float32 weights of these sizes and owners, one per layer, that all `processes` read.
std::vector<SharedWeight> weights_of_replicas(const std::vector<int64_t>& elements,
                                              const std::vector<int>& owners, int processes) {
  std::vector<int> readers(processes);
  std::iota(readers.begin(), readers.end(), 0);
  std::vector<SharedWeight> weights;
  for (int layer = 0; layer < std::ssize(elements); ++layer) {
    weights.push_back(
        {std::to_string(layer), owners[layer], readers, layer, true, 0, elements[layer], 4});
  }
  return weights;
}

// Returns the bytes of weights that each process sends.
std::vector<int64_t> sent_by_process(const std::vector<WeightBucket>& buckets, int processes) {
  std::vector<int64_t> sent(processes);
  for (const WeightBucket& bucket : buckets) {
    for (const BucketRoute::Hop& hop : bucket.weights.hops) {
      sent[hop.from] += bucket.bytes;
    }
  }
  return sent;
}

TEST(WeightBuckets, HoldEveryElementOnceAndInTheOrderOfTheLayers) {
  const std::vector<int64_t> elements = {7, 100'003, 0, 1, 40'000, 12};
  for (const int64_t bucket_bytes : {1, 1000, 65536, 0}) {
    const std::vector<WeightBucket> buckets = make_weight_buckets(
        weights_of_replicas(elements, {0, 0, 1, 2, 2, 2}, 3), bucket_bytes, true);
    EXPECT_TRUE(std::ranges::is_sorted(buckets, {}, &WeightBucket::first_layer));
    std::map<std::string, int64_t> covered;
    for (const WeightBucket& bucket : buckets) {
      for (const WeightBucket::Slice& slice : bucket.slices) {
        EXPECT_EQ(slice.begin, covered[slice.name]);
        EXPECT_LE(bucket.first_layer, std::stoi(slice.name));
        covered[slice.name] += slice.elements;
      }
    }
    for (std::size_t layer = 0; layer < elements.size(); ++layer) {
      EXPECT_EQ(covered.at(std::to_string(layer)), elements[layer]) << bucket_bytes;
    }
  }
}

TEST(WeightBuckets, EqualOwnersSendFewBucketsDirectly) {
  const std::vector<int64_t> elements(4, 1'000'000);
  for (const WeightBucket& bucket :
       make_weight_buckets(weights_of_replicas(elements, {0, 1, 2, 3}, 4), 0, true)) {
    EXPECT_EQ(bucket.weights.receivers_from(bucket.owner).size(), 3U);
  }
}

// The first has the shares of VGG-16's classifier, and the second those of adapters in the script.
TEST(WeightBuckets, NoLinkCarriesMuchMoreThanAllWeights) {
  const std::vector<int64_t> elements = {50'000, 180'000, 590'000, 1'050'000, 10'000};
  const int64_t all_bytes = 4 * std::reduce(elements.begin(), elements.end());
  for (const std::vector<int>& owners : {std::vector{0, 1, 3, 6, 7}, {0, 0, 0, 0, 0}}) {
    for (const bool allows_rings : {false, true}) {
      const std::vector<int64_t> sent = sent_by_process(
          make_weight_buckets(weights_of_replicas(elements, owners, 8), 32768, allows_rings), 8);
      EXPECT_EQ(std::reduce(sent.begin(), sent.end()), 7 * all_bytes);
      EXPECT_LE(std::ranges::max(sent), allows_rings ? all_bytes : all_bytes * 11 / 10);
    }
  }
}

TEST(WeightBuckets, OnlyManyBucketsGoAroundARingWhoseWeightsReachTheScriptLast) {
  const std::vector<SharedWeight> weights = weights_of_replicas({1'000'000}, {2}, 4);
  const WeightBucket small = make_weight_buckets(weights, 32768, true).front();
  EXPECT_THAT(small.gradients.hops,
              ::testing::ElementsAre(::testing::FieldsAre(2, 3), ::testing::FieldsAre(3, 0),
                                     ::testing::FieldsAre(0, 1)));
  EXPECT_THAT(small.weights.hops,
              ::testing::ElementsAre(::testing::FieldsAre(2, 3), ::testing::FieldsAre(3, 1),
                                     ::testing::FieldsAre(1, 0)));
  EXPECT_FALSE(make_weight_buckets(weights, 1 << 20, true).front().is_in_ring);
}

TEST(WeightBuckets, OwnersOfSlicesTakeTurnsInARingAndSendTheBytesOfAnAllReduce) {
  constexpr int64_t kSlice = 1 << 18;
  std::vector<SharedWeight> slices;
  for (int owner = 0; owner < 4; ++owner) {
    slices.push_back({"w", owner, {0, 1, 2, 3}, 0, true, owner * kSlice, kSlice, 4});
  }
  const std::vector<WeightBucket> buckets = make_weight_buckets(slices, 32768, true);
  EXPECT_THAT(sent_by_process(buckets, 4), ::testing::Each(3 * 4 * kSlice));
  for (std::size_t index = 0; index < buckets.size(); ++index) {
    const WeightBucket& bucket = buckets[index];
    const auto round = static_cast<int64_t>(index / 4);
    EXPECT_EQ(bucket.owner, static_cast<int>(index % 4));
    EXPECT_EQ(bucket.slices.front().begin, bucket.owner * kSlice + round * 8192);
    for (const auto& [from, to] : bucket.weights.hops) {
      EXPECT_EQ(turn_of_bucket(bucket, index, bucket.weights, to),
                turn_of_bucket(bucket, index, bucket.weights, from) + 3);
    }
  }
}

TEST(WeightBuckets, AHugeModelOnASlowLinkHasFewEnough) {
  const std::vector<SharedWeight> weights =
      weights_of_replicas({4'000'000'000, 4'000'000'000}, {0, 1}, 2);
  EXPECT_LE(make_weight_buckets(weights, bucket_bytes_for(1e5), true).size(), 2048U);
}

}  // namespace
}  // namespace millrace
