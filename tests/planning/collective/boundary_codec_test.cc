#include "millrace/planning/collective/boundary_codec.h"

#include <gmock/gmock.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>
#include <vector>

#include "millrace/planning/collective/top_k.h"
#include "tests/base/caught.h"

namespace millrace {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;

std::vector<float> after_top_k(const std::vector<float>& values, int64_t ratio) {
  const std::unique_ptr<Codec> codec = make_top_k(ratio);
  std::vector<std::byte> bytes(codec->wire_bytes(std::ssize(values)));
  codec->encode(values, bytes);
  std::vector<float> decoded(values.size(), 7.0F);
  codec->decode(bytes, decoded);
  return decoded;
}

// Few distinct magnitudes, so that the threshold is nearly always a tie.
TEST(TopK, KeepsWhatAStableSortByMagnitudePutsFirst) {
  for (const int n : {0, 1, 4, 5, 199, 200, 201, 1000}) {
    std::vector<float> values;
    for (int i = 0; i < n; ++i) {
      values.push_back(static_cast<float>((i * 37) % 23 - 11));
    }
    std::vector<int> order(n);
    std::iota(order.begin(), order.end(), 0);
    std::stable_sort(order.begin(), order.end(),
                     [&](int a, int b) { return std::abs(values[a]) > std::abs(values[b]); });
    for (const int ratio : {2, 3, 100}) {
      std::vector<float> expected(n);
      for (int i = 0; i * 2 * ratio < n; ++i) {
        expected[order[i]] = values[order[i]];
      }
      EXPECT_EQ(after_top_k(values, ratio), expected) << n << " values at ratio " << ratio;
    }
  }
}

TEST(TopK, KeepsNonFiniteValuesSoThatDivergenceIsSeen) {
  const float infinity = std::numeric_limits<float>::infinity();
  EXPECT_THAT(after_top_k({9, -infinity, 8, std::nanf(""), 1}, 2),
              ElementsAre(0.0F, -infinity, 0.0F, ::testing::IsNan(), 0.0F));
}

TEST(TopK, ReplacedValuesKeepTheIndicesEvenOfZeros) {
  const std::unique_ptr<Sparsifier> codec = make_top_k(2);
  std::vector<std::byte> bytes(codec->wire_bytes(5));
  codec->encode(std::vector<float>{0, 0, 0, -3, 0}, bytes);
  std::vector<float> gradient = {1, 9, 8, 2, 7};
  codec->replace_values(gradient, bytes);
  codec->decode(bytes, gradient);
  EXPECT_THAT(gradient, ElementsAre(1.0F, 0.0F, 0.0F, 2.0F, 0.0F));
}

TEST(TopK, RejectsAnIndexOutsideTheBlock) {
  const std::vector<std::byte> bytes(8, std::byte{0xff});
  std::vector<float> values(4);
  EXPECT_THAT(caught([&] { make_top_k(2)->decode(bytes, values); }).message(),
              HasSubstr("outside its block"));
}

TEST(BoundaryCodec, OnlyAdaTopKDependsOnTheLinksTime) {
  const auto sent = [](const BoundaryCodec& choice, double relative_time) {
    const std::shared_ptr<const Codec> codec = make_link_codec(choice, relative_time);
    return codec == nullptr ? int64_t{8000} : encoded_bytes(*codec, 8000);
  };
  EXPECT_EQ(sent({}, 1), 8000);
  EXPECT_EQ(sent({.name = "accept"}, 0.01), 2001);
  EXPECT_EQ(sent({.name = "accept", .options = {{"codec_mantissa_bits", 10}}}, 1), 4001);
  EXPECT_EQ(sent({.name = "top-k"}, 0.01), 2000);
  EXPECT_EQ(sent({.name = "top-k", .ratio = 10}, 1), 800);
  EXPECT_EQ(sent({.name = "ada-top-k", .ratio = 100}, 1), 80);
  EXPECT_EQ(sent({.name = "ada-top-k", .ratio = 100}, 0.1), 800);
  EXPECT_EQ(sent({.name = "ada-top-k", .ratio = 100}, 0.01), 8000);
}

TEST(BoundaryCodec, AnOutlierCoarsensOnlyItsOwn64ValuesUnderQuantize8) {
  const std::shared_ptr<const Codec> codec = make_link_codec({.name = "quantize8"});
  for (const int n : {0, 1, 63, 64, 65, 200}) {
    std::vector<float> values(n);
    for (int i = 0; i < n; ++i) {
      values[i] = i == 70 ? 2000.0F : std::sin(static_cast<float>(i + 1));
    }
    std::vector<std::byte> bytes(codec->wire_bytes(n));
    EXPECT_EQ(std::ssize(bytes), n + 4 * ((n + 63) / 64));
    std::vector<float> decoded(n);
    codec->encode(values, bytes);
    codec->decode(bytes, decoded);
    for (int i = 0; i < n; ++i) {
      EXPECT_NEAR(decoded[i], values[i], (i / 64 == 1 && n > 70 ? 2000.0 : 1.0) / 253) << i;
    }
  }
}

TEST(BoundaryCodec, RejectsUnknownNamesAndMisplacedRatios) {
  const auto message = [](const BoundaryCodec& choice) {
    return caught([&] { make_link_codec(choice); }).message();
  };
  EXPECT_THAT(message({.name = "adatop-k"}), HasSubstr("ada-top-k"));
  EXPECT_THAT(message({.name = "accept", .ratio = 4}), HasSubstr("takes no ratio"));
  EXPECT_THAT(message({.ratio = 4}), HasSubstr("takes no ratio"));
  EXPECT_THAT(message({.name = "top-k", .ratio = 1}), HasSubstr("expected a ratio from 2"));
}

}  // namespace
}  // namespace millrace
