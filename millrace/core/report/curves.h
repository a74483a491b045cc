// Learning curves against training time, and when they reach a target: the result of
// `millrace compare --until`. Plain values and pure functions.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/document.h"

namespace millrace {

inline constexpr const char* kCurvesFile = "curves.json";
inline constexpr const char* kCurvesPlotFile = "curves.svg";

// One evaluation on the test set.
struct CurvePoint {
  int64_t step = 0;
  double train_s = 0;  // so far, without evaluations
  double loss = 0;     // finite
  std::optional<double> accuracy{};
};

struct QualityTarget {
  bool is_accuracy = false;  // else a loss
  double value = 0;

  const char* metric() const { return is_accuracy ? "accuracy" : "loss"; }
  double metric_of(const CurvePoint& point) const {
    return is_accuracy ? point.accuracy.value_or(0) : point.loss;
  }
  // 0 or less if the point meets the target.
  double shortfall(const CurvePoint& point) const {
    return is_accuracy ? value - metric_of(point) : metric_of(point) - value;
  }
};

// "accuracy=0.85", "accuracy=85%" or "loss=0.4". Throws Error(kInvalidArgument).
QualityTarget parse_quality_target(const std::string& text);

struct LearningCurve {
  int64_t seed = 0;
  double lr = 0;
  std::string plan{};     // in words; empty for another trainer
  bool diverged = false;  // after the last point
  std::vector<CurvePoint> points{};
};

// The first point that meets the target. Nothing is interpolated.
std::optional<CurvePoint> first_at_target(const LearningCurve& curve, const QualityTarget& target);

// Orders the learning rates of one candidate: by steps to the target, and then by the last point.
// Steps are used because the rate does not change their duration, while other load does.
bool learns_faster(const LearningCurve& curve, const LearningCurve& other,
                   const QualityTarget& target);

struct CandidateCurves {
  std::string name;
  std::vector<LearningCurve> runs{};    // one per seed
  std::vector<LearningCurve> tuning{};  // one per learning rate
};

// Over the runs, where a miss counts as infinite. Nothing if that makes the median infinite.
std::optional<double> median_time_to(const CandidateCurves& candidate, const QualityTarget& target);

struct CurveComparison {
  QualityTarget target;
  std::vector<CandidateCurves> candidates{};  // speedups are over the first
};

Value to_value(const LearningCurve& curve, const QualityTarget& target);
Value to_value(const CurveComparison& comparison);
// Both ignore the keys that follow from the points, and need the target's metric in each point.
LearningCurve curve_from(Reader reader, const QualityTarget& target);
CurveComparison curves_from(const Document& document, const QualityTarget& target);

std::string curves_table(const CurveComparison& comparison);
// A line per run, and a colour per candidate.
std::string curves_svg(const CurveComparison& comparison);

}  // namespace millrace
