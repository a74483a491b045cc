#include "millrace/kernels/attention.h"

#include <gtest/gtest.h>

#include "tests/kernels/reference.h"

namespace millrace::kernels {
namespace {

// The definition, in float64. Tensors are stored as [batch, rows, heads, width].
struct ExactAttention {
  ExactAttention(const Attention& sizes, bool has_mask, Draws& draws)
      : a(sizes),
        query(draws.floats(a.batch * a.queries * a.heads * a.width)),
        key(draws.floats(a.batch * a.keys * a.key_heads * a.width)),
        value(draws.floats(std::ssize(key))),
        gradient(draws.floats(std::ssize(query))),
        mask(draws.floats(has_mask ? a.queries * a.keys : 0)),
        output(query.size()),
        query_gradient(query.size()),
        key_gradient(key.size()),
        value_gradient(key.size()) {
    for (int64_t i = 0; i < std::ssize(mask); ++i) {  // query 1 attends to nothing
      mask[i] = mask[i] < -0.5 || i / a.keys == 1 ? -INFINITY : mask[i];
    }
    a.query = like_query<const float>(query.data());
    a.key = like_key<const float>(key.data());
    a.value = like_key<const float>(value.data());
    a.mask = {has_mask ? mask.data() : nullptr, 0, 0, a.keys};
    for (int64_t row = 0; row < a.batch * a.heads * a.queries; ++row) {
      attend(row / a.queries / a.heads, row / a.queries % a.heads, row % a.queries);
    }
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
    std::vector<double> weights;
    double total = 0;
    double mean = 0;
    for (int64_t j = 0; j < a.keys && (!a.causal || j <= i); ++j) {
      weights.push_back(std::exp(a.scale * dot(&query[q], &key[key_at(j)]) +
                                 (mask.empty() ? 0 : mask[i * a.keys + j])));
      total += weights.back();
      mean += weights.back() * dot(&gradient[q], &value[key_at(j)]);
    }
    log_sums.push_back(total == 0 ? 0 : std::log(total));
    for (int64_t j = 0; total > 0 && j < std::ssize(weights); ++j) {
      const int64_t k = key_at(j);
      const double p = weights[j] / total;
      const double of_score = p * (dot(&gradient[q], &value[k]) - mean / total) * a.scale;
      for (int64_t d = 0; d < a.width; ++d) {
        output[q + d] += p * value[k + d];
        value_gradient[k + d] += p * gradient[q + d];
        query_gradient[q + d] += of_score * key[k + d];
        key_gradient[k + d] += of_score * query[q + d];
      }
    }
  }

  void expect_kernel_agrees(InstructionSet set) const {
    constexpr double kTolerance = 3e-6;
    std::vector<float> y(query.size(), NAN);
    std::vector<float> sums(log_sums.size(), NAN);
    attention_forward.on(set)(a, like_query(y.data()), sums.data());
    EXPECT_LE(relative_error(y, output), kTolerance);
    EXPECT_LE(relative_error(sums, log_sums), kTolerance);
    std::vector<float> dq(query.size(), NAN);
    std::vector<float> dk(key.size());
    std::vector<float> dv(key.size());
    attention_backward.on(set)(a, like_query<const float>(y.data()), sums.data(),
                               {like_query(gradient.data()), like_query(dq.data()),
                                like_key(dk.data()), like_key(dv.data())});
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
  std::vector<double> output;
  std::vector<double> log_sums;
  std::vector<double> query_gradient;
  std::vector<double> key_gradient;
  std::vector<double> value_gradient;
};

TEST(AttentionKernel, AgreesWithFloat64WithMasksAndSharedKeyHeads) {
  for (uint64_t trial = 0; trial < 60; ++trial) {
    Draws draws(trial);
    const int64_t key_heads = draws.between(1, 2);
    const Attention sizes{.batch = draws.between(1, 2),
                          .heads = key_heads * draws.between(1, 2),
                          .key_heads = key_heads,
                          .queries = draws.between(1, 75),
                          .keys = draws.between(1, 75),
                          .width = draws.between(1, trial % 6 == 0 ? 80 : 20),
                          .scale = 0.6F,
                          .causal = draws.flag()};
    const ExactAttention exact(sizes, trial % 2 == 0, draws);
    for (const InstructionSet set : instruction_sets()) {
      SCOPED_TRACE(::testing::Message() << name_of(set) << ", trial " << trial);
      exact.expect_kernel_agrees(set);
    }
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
                              {&output}, &log_sum);
    EXPECT_TRUE(std::isnan(output)) << name_of(set);
  }
}

}  // namespace
}  // namespace millrace::kernels
