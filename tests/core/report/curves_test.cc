#include "millrace/core/report/curves.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "tests/core/report/markup.h"

namespace millrace {
namespace {

constexpr QualityTarget kLossOfOne{.value = 1};

// An evaluation at every step.
LearningCurve curve_of_losses(const std::vector<double>& losses, double step_s = 1) {
  LearningCurve curve;
  for (const double loss : losses) {
    const int64_t step = std::ssize(curve.points);
    curve.points.push_back({step, step_s * static_cast<double>(step), loss});
  }
  return curve;
}

TEST(Curves, ParsesTargets) {
  EXPECT_EQ(parse_quality_target("accuracy=85%").value, 0.85);
  EXPECT_TRUE(parse_quality_target("accuracy=1").is_accuracy);
  EXPECT_EQ(parse_quality_target("loss=-2e-1").value, -0.2);
  for (const char* text :
       {"", "0.8", "accuracy=85", "accuracy=%", "loss=", "loss=nan", "loss=4%"}) {
    EXPECT_THROW(parse_quality_target(text), Error) << text;
  }
}

TEST(Curves, AMissCountsAsInfiniteInTheMedian) {
  CandidateCurves candidate{.name = "a"};
  candidate.runs = {curve_of_losses({3, 1, 2, 0}), curve_of_losses({3, 2})};
  EXPECT_FALSE(median_time_to(candidate, kLossOfOne).has_value());
  candidate.runs.push_back(curve_of_losses({3, 2, 0.5}));
  EXPECT_EQ(median_time_to(candidate, kLossOfOne).value_or(0), 2.0);
}

TEST(Curves, RatesAreOrderedByStepsThenByLossAndNeverBySeconds) {
  std::vector<LearningCurve> ranked = {curve_of_losses({3, 0.5}, 90), curve_of_losses({3, 0.9}, 9),
                                       curve_of_losses({3, 2, 0}),    curve_of_losses({3, 2}),
                                       curve_of_losses({3, 4}),       curve_of_losses({3, 1.1})};
  ranked.back().diverged = true;
  for (std::size_t a = 0; a < ranked.size(); ++a) {
    for (std::size_t b = 0; b < ranked.size(); ++b) {
      EXPECT_EQ(learns_faster(ranked[a], ranked[b], kLossOfOne), a < b) << a << " " << b;
    }
  }
}

TEST(Curves, TableFileAndPlotAgree) {
  CurveComparison comparison{.target = kLossOfOne};
  comparison.candidates.push_back({"slow", {curve_of_losses({8, 4, 0}, 4)}});
  comparison.candidates.push_back({"<fast>", {curve_of_losses({8, 1}, 2)}});
  comparison.candidates.push_back({"wild", {curve_of_losses({8, 1e30})}});
  EXPECT_THAT(curves_table(comparison), ::testing::HasSubstr("4.00x"));
  EXPECT_THAT(curves_table(comparison), ::testing::HasSubstr("wild, seed 0: ended at step 1"));

  const std::string text = to_json(to_value(comparison));
  const Document file = parse_json(text, "curves.json");
  EXPECT_EQ(to_json(to_value(curves_from(file, kLossOfOne))), text);
  EXPECT_THROW(curves_from(file, parse_quality_target("accuracy=0.5")), Error);

  // Both axes run from 0 to 8, so the first curve is the diagonal.
  const std::string svg = curves_svg(comparison);
  EXPECT_TRUE(test::is_nested(svg));
  EXPECT_THAT(svg, ::testing::HasSubstr("'64.0,32.0 324.0,172.0 584.0,312.0'"));
  EXPECT_THAT(svg, ::testing::HasSubstr("wild: not reached"));
  EXPECT_EQ(test::count(svg, "<circle"), 2U);
}

}  // namespace
}  // namespace millrace
