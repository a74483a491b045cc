#include "millrace/model/kernels/attention.h"

#include <gtest/gtest.h>

#include <memory>

#include "tests/model/kernels/reference.h"

namespace millrace::kernels {
namespace {

enum class MaskKind { kNone, kAdditive, kBoolean };

// The definition, in float64. Tensors are stored as [batch, rows, heads, width].
struct ExactAttention {
  ExactAttention(const Attention& sizes, MaskKind kind, Draws& draws)
      : a(sizes),
        query(draws.floats(a.batch * a.queries * a.heads * a.width)),
        key(draws.floats(a.batch * a.keys * a.key_heads * a.width)),
        value(draws.floats(std::ssize(key))),
        gradient(draws.floats(std::ssize(query))),
        mask(a.batch * a.heads * a.queries * a.keys),
        uniform(mask.size()),
        visible(std::make_unique<bool[]>(mask.size())),
        live(std::make_unique<bool[]>(a.batch * a.queries)),
        output(query.size()),
        query_gradient(query.size()),
        key_gradient(key.size()),
        value_gradient(key.size()),
        score_gradient(mask.size()) {
    a.query = like_query<const float>(query.data());
    a.key = like_key<const float>(key.data());
    a.value = like_key<const float>(value.data());
    if (kind != MaskKind::kNone) {
      draw_mask(kind, draws);
    }
    if (draws.flag()) {
      std::generate_n(live.get(), a.batch * a.queries, [&] { return draws.between(0, 3) > 0; });
      a.live_queries = live.get();
    }
    if (draws.flag()) {
      a.dropout = {{RandomKey(5), std::ssize(mask) / a.batch, 1, 3, a.batch}, 0.8F, a.heads};
      fill_uniform(a.dropout->draws, 0, std::ssize(uniform), uniform.data());
    }
    for (int64_t row = 0; row < a.batch * a.heads * a.queries; ++row) {
      attend(row / a.queries / a.heads, row / a.queries % a.heads, row % a.queries);
    }
  }

  // Each head has padding on both sides, a sliding window and perhaps holes.
  void draw_mask(MaskKind kind, Draws& draws) {
    const std::vector<float> noise = draws.floats(std::ssize(mask));
    for (int64_t at = 0; at < std::ssize(mask);) {
      const int64_t begin = draws.between(0, a.keys / 3);
      const int64_t end = a.keys - draws.between(0, a.keys / 3);
      const int64_t window = draws.between(1, a.keys);
      const float lowest = draws.flag() ? -1 : -0.5F;
      for (int64_t i = 0; i < a.queries; ++i) {
        for (int64_t j = 0; j < a.keys; ++j, ++at) {
          visible[at] = j >= begin && j < end && std::abs(i - j) < window && noise[at] >= lowest;
          mask[at] = !visible[at] ? -INFINITY : kind == MaskKind::kAdditive ? noise[at] : 0;
        }
      }
    }
    if (kind == MaskKind::kAdditive) {
      a.mask = like_scores<const float>(mask.data());
    } else {
      a.visible = like_scores<const bool>(visible.get());
    }
  }

  template <typename Element>
  Heads<Element> like_scores(Element* data) const {
    return {data, a.heads * a.queries * a.keys, a.queries * a.keys, a.keys};
  }
  template <typename Float>
  Heads<Float> like_query(Float* data) const {
    return {data, a.queries * a.heads * a.width, a.width, a.heads * a.width};
  }
  template <typename Float>
  Heads<Float> like_key(Float* data) const {
    return {data, a.keys * a.key_heads * a.width, a.width, a.key_heads * a.width};
  }

  double dot(const float* x, const float* y) const {
    double sum = 0;
    for (int64_t d = 0; d < a.width; ++d) {
      sum += double{x[d]} * y[d];
    }
    return sum;
  }

  void attend(int64_t n, int64_t h, int64_t i) {
    const int64_t q = a.query.row(n, h, i) - query.data();
    const auto key_at = [&](int64_t j) {
      return a.key.row(n, h * a.key_heads / a.heads, j) - key.data();
    };
    const int64_t s = like_scores(mask.data()).row(n, h, i) - mask.data();
    const float keep = a.dropout ? a.dropout->keep : 1;
    const auto kept = [&](int64_t j) { return uniform[s + j] < keep ? 1.0 / keep : 0; };
    const bool is_live = a.live_queries == nullptr || live[n * a.queries + i];
    std::vector<double> weights;
    double total = 0;
    double mean = 0;
    for (int64_t j = 0; is_live && j < a.keys && (!a.causal || j <= i); ++j) {
      weights.push_back(std::exp(a.scale * dot(&query[q], &key[key_at(j)]) + mask[s + j]));
      total += weights.back();
      mean += weights.back() * kept(j) * dot(&gradient[q], &value[key_at(j)]);
    }
    log_sums.push_back(total == 0 ? 0 : std::log(total));
    for (int64_t j = 0; total > 0 && j < std::ssize(weights); ++j) {
      const int64_t k = key_at(j);
      const double p = weights[j] / total;
      score_gradient[s + j] = p * (kept(j) * dot(&gradient[q], &value[k]) - mean / total);
      const double of_score = score_gradient[s + j] * a.scale;
      for (int64_t d = 0; d < a.width; ++d) {
        output[q + d] += p * kept(j) * value[k + d];
        value_gradient[k + d] += p * kept(j) * gradient[q + d];
        query_gradient[q + d] += of_score * key[k + d];
        key_gradient[k + d] += of_score * query[q + d];
      }
    }
  }

  void expect_kernel_agrees(InstructionSet set) const {
    constexpr double kTolerance = 3e-6;
    std::vector<float> y(query.size(), NAN);
    std::vector<float> sums(log_sums.size(), NAN);
    attention_forward.on(set)(a, like_query(y.data()), sums.data(), {});
    EXPECT_LE(relative_error(y, output), kTolerance);
    EXPECT_LE(relative_error(sums, log_sums), kTolerance);
    std::vector<float> dq(query.size(), NAN);
    std::vector<float> dk(key.size(), NAN);
    std::vector<float> dv(key.size(), NAN);
    std::vector<float> ds(mask.size());
    attention_backward.on(set)(a, like_query<const float>(y.data()), sums.data(),
                               {like_query(gradient.data()), like_query(dq.data()),
                                like_key(dk.data()), like_key(dv.data()), like_scores(ds.data())},
                               {});
    EXPECT_LE(relative_error(ds, score_gradient), kTolerance);
    EXPECT_LE(relative_error(dq, query_gradient), kTolerance);
    EXPECT_LE(relative_error(dk, key_gradient), kTolerance);
    EXPECT_LE(relative_error(dv, value_gradient), kTolerance);
  }

  Attention a;
  std::vector<float> query;
  std::vector<float> key;
  std::vector<float> value;
  std::vector<float> gradient;
  std::vector<float> mask;
  std::vector<float> uniform;
  std::unique_ptr<bool[]> visible;
  std::unique_ptr<bool[]> live;
  std::vector<double> output;
  std::vector<double> log_sums;
  std::vector<double> query_gradient;
  std::vector<double> key_gradient;
  std::vector<double> value_gradient;
  std::vector<double> score_gradient;
};

TEST(AttentionKernel, AgreesWithFloat64WithMasksDropoutDeadQueriesAndSharedKeyHeads) {
  for (uint64_t trial = 0; trial < 60; ++trial) {
    Draws draws(trial);
    const int64_t key_heads = draws.between(1, 2);
    const Attention sizes{.batch = draws.between(1, 2),
                          .heads = key_heads * draws.between(1, 2),
                          .key_heads = key_heads,
                          .queries = draws.between(1, 75),
                          .keys = draws.between(1, trial % 5 == 0 ? 700 : 75),
                          .width = draws.between(1, trial % 7 == 0 ? 80 : 20),
                          .scale = 0.6F,
                          .causal = draws.flag()};
    const ExactAttention exact(sizes, static_cast<MaskKind>(trial % 3), draws);
    for (const InstructionSet set : instruction_sets()) {
      SCOPED_TRACE(::testing::Message() << name_of(set) << ", trial " << trial);
      exact.expect_kernel_agrees(set);
    }
  }
}

// A traced model passes its causal mask in full. Even a weight of 0 would spread the last value.
TEST(AttentionKernel, SkipsTheKeysThatACausalMaskHides) {
  constexpr int64_t kTokens = 512;
  const std::vector<float> ones(kTokens, 1);
  std::vector<float> values = ones;
  values.back() = NAN;
  const auto visible = std::make_unique<bool[]>(kTokens * kTokens);
  for (int64_t i = 0; i < kTokens; ++i) {
    std::fill_n(visible.get() + i * kTokens, i + 1, true);
  }
  Attention attention{.queries = kTokens,
                      .keys = kTokens,
                      .query = {ones.data(), 0, 0, 1},
                      .key = {ones.data(), 0, 0, 1},
                      .value = {values.data(), 0, 0, 1}};
  attention.visible = {visible.get(), 0, 0, kTokens};
  for (const InstructionSet set : instruction_sets()) {
    std::vector<float> output(kTokens);
    std::vector<float> log_sums(kTokens);
    attention_forward.on(set)(attention, {output.data(), 0, 0, 1}, log_sums.data(), {});
    EXPECT_NEAR(output[kTokens / 2], 1, 1e-5) << name_of(set);
    EXPECT_TRUE(std::isnan(output.back())) << name_of(set);
  }
}

TEST(AttentionKernel, ANanScoreReachesTheOutput) {
  const std::vector<float> query = {NAN};
  const std::vector<float> ones = {1, 1};
  for (const InstructionSet set : instruction_sets()) {
    float output = 0;
    float log_sum = 0;
    attention_forward.on(set)({.keys = 2,
                               .query = {query.data()},
                               .key = {ones.data(), 0, 0, 1},
                               .value = {ones.data(), 0, 0, 1}},
                              {&output}, &log_sum, {});
    EXPECT_TRUE(std::isnan(output)) << name_of(set);
  }
}

}  // namespace
}  // namespace millrace::kernels
