#include "millrace/core/report/curves.h"

#include <fmt/format.h>

#include <algorithm>
#include <charconv>
#include <cmath>
#include <limits>
#include <system_error>
#include <utility>

#include "millrace/base/median.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"

namespace millrace {
namespace {

constexpr double kNeverReached = std::numeric_limits<double>::infinity();

Value number_or_null(const std::optional<double>& number) {
  return number ? Value::of(*number) : Value();
}

std::optional<double> speedup_over_first(const CurveComparison& comparison,
                                         const CandidateCurves& candidate) {
  const auto first_s = median_time_to(comparison.candidates.front(), comparison.target);
  const auto own_s = median_time_to(candidate, comparison.target);
  if (!first_s || !own_s || *own_s <= 0) {
    return std::nullopt;
  }
  return *first_s / *own_s;
}

Value curve_list(const std::vector<LearningCurve>& curves, const QualityTarget& target) {
  Value list = Value::list();
  for (const LearningCurve& curve : curves) {
    list.push(to_value(curve, target));
  }
  return list;
}

std::string candidate_notes(const CandidateCurves& candidate, const QualityTarget& target) {
  std::string notes;
  for (const LearningCurve& run : candidate.runs) {
    const std::string which = fmt::format("{}, seed {}", candidate.name, run.seed);
    if (const std::optional<CurvePoint> point = first_at_target(run, target)) {
      notes += point->step == 0 ? which + ": met the target before training\n" : "";
    } else if (run.diverged) {
      notes += which + ": diverged; try a smaller learning rate\n";
    } else if (!run.points.empty()) {
      notes += fmt::format("{}: ended at step {} with {} {:.4g}\n", which, run.points.back().step,
                           target.metric(), target.metric_of(run.points.back()));
    }
  }
  if (candidate.tuning.size() > 1) {
    const auto tried = std::ranges::minmax_element(candidate.tuning, {}, &LearningCurve::lr);
    if (const double lr = candidate.runs.front().lr; lr == tried.min->lr || lr == tried.max->lr) {
      notes += fmt::format("{}: the {} learning rate was the best; try more\n", candidate.name,
                           lr == tried.min->lr ? "smallest" : "largest");
    }
  }
  return notes;
}

}  // namespace

QualityTarget parse_quality_target(const std::string& text) {
  QualityTarget target{.is_accuracy = text.starts_with("accuracy=")};
  if (target.is_accuracy || text.starts_with("loss=")) {
    const bool is_percent = target.is_accuracy && text.ends_with('%');
    const char* end = text.data() + text.size() - (is_percent ? 1 : 0);
    const auto parsed = std::from_chars(text.data() + text.find('=') + 1, end, target.value);
    target.value /= is_percent ? 100 : 1;
    if (parsed.ec == std::errc() && parsed.ptr == end && std::isfinite(target.value) &&
        (!target.is_accuracy || (target.value > 0 && target.value <= 1))) {
      return target;
    }
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("--until: expected a target such as accuracy=0.85, accuracy=85% or "
                          "loss=0.4, found {}",
                          in_quotes(text)));
}

std::optional<CurvePoint> first_at_target(const LearningCurve& curve, const QualityTarget& target) {
  for (const CurvePoint& point : curve.points) {
    if (target.shortfall(point) <= 0) {
      return point;
    }
  }
  return std::nullopt;
}

bool learns_faster(const LearningCurve& curve, const LearningCurve& other,
                   const QualityTarget& target) {
  const auto order = [&target](const LearningCurve& each) -> std::pair<double, double> {
    if (const std::optional<CurvePoint> point = first_at_target(each, target)) {
      return {static_cast<double>(point->step), target.shortfall(*point)};
    }
    const bool failed = each.diverged || each.points.empty();
    return {kNeverReached, failed ? kNeverReached : target.shortfall(each.points.back())};
  };
  return order(curve) < order(other);
}

std::optional<double> median_time_to(const CandidateCurves& candidate,
                                     const QualityTarget& target) {
  std::vector<double> seconds;
  for (const LearningCurve& run : candidate.runs) {
    const std::optional<CurvePoint> point = first_at_target(run, target);
    seconds.push_back(point ? point->train_s : kNeverReached);
  }
  const double middle = interpolated_median(seconds);
  return !seconds.empty() && std::isfinite(middle) ? std::optional(middle) : std::nullopt;
}

Value to_value(const LearningCurve& curve, const QualityTarget& target) {
  Value value = Value::map();
  value.set("seed", Value::of(curve.seed));
  value.set("lr", Value::of(curve.lr));
  value.set("plan", Value::of(curve.plan));
  value.set("diverged", Value::of(curve.diverged));
  const std::optional<CurvePoint> reached = first_at_target(curve, target);
  value.set("reached_s", reached ? Value::of(reached->train_s) : Value());
  Value& points = value.set("points", Value::list());
  for (const CurvePoint& point : curve.points) {
    Value item = Value::map();
    item.set("step", Value::of(point.step));
    item.set("train_s", Value::of(point.train_s));
    item.set("loss", Value::of(point.loss));
    set_if_given(item, "accuracy", point.accuracy);
    points.push(std::move(item));
  }
  return value;
}

Value to_value(const CurveComparison& comparison) {
  Value value = Value::map();
  value.set("metric", Value::of(comparison.target.metric()));
  value.set("target", Value::of(comparison.target.value));
  Value& list = value.set("candidates", Value::list());
  for (const CandidateCurves& candidate : comparison.candidates) {
    Value item = Value::map();
    item.set("name", Value::of(candidate.name));
    item.set("median_s", number_or_null(median_time_to(candidate, comparison.target)));
    item.set("speedup", number_or_null(speedup_over_first(comparison, candidate)));
    item.set("runs", curve_list(candidate.runs, comparison.target));
    item.set("tuning", curve_list(candidate.tuning, comparison.target));
    list.push(std::move(item));
  }
  return value;
}

LearningCurve curve_from(Reader reader, const QualityTarget& target) {
  LearningCurve curve{.seed = reader.integer("seed"),
                      .lr = reader.quantity("lr"),
                      .plan = reader.text("plan", ""),
                      .diverged = reader.boolean("diverged", false)};
  for (Reader& item : reader.objects("points")) {
    CurvePoint point{.step = item.count("step", 0),
                     .train_s = item.quantity("train_s"),
                     .loss = item.number("loss")};
    if (target.is_accuracy || item.has("accuracy")) {
      point.accuracy = item.quantity("accuracy");
    }
    if (point.accuracy.value_or(0) > 1) {
      throw item.error("accuracy", "expected a fraction from 0 to 1");
    }
    if (!curve.points.empty() && point.train_s < curve.points.back().train_s) {
      throw item.error("train_s", "expected the total time so far, which cannot decrease");
    }
    curve.points.push_back(point);
  }
  return curve;
}

CurveComparison curves_from(const Document& document, const QualityTarget& target) {
  CurveComparison comparison{.target = target};
  Reader reader(document);
  for (Reader& item : reader.objects("candidates")) {
    CandidateCurves candidate{.name = item.text("name")};
    for (const Reader& run : item.objects("runs")) {
      candidate.runs.push_back(curve_from(run, target));
    }
    if (candidate.runs.empty()) {
      throw item.error("runs", "expected at least one run");
    }
    if (item.has("tuning")) {
      for (const Reader& run : item.objects("tuning")) {
        candidate.tuning.push_back(curve_from(run, target));
      }
    }
    comparison.candidates.push_back(std::move(candidate));
  }
  return comparison;
}

std::string curves_table(const CurveComparison& comparison) {
  const QualityTarget& target = comparison.target;
  TextTable table({"candidate", "lr", "reached", "median time", "fastest", "slowest", "speedup"});
  std::string notes;
  for (const CandidateCurves& candidate : comparison.candidates) {
    std::vector<double> seconds;
    for (const LearningCurve& run : candidate.runs) {
      if (const std::optional<CurvePoint> point = first_at_target(run, target)) {
        seconds.push_back(point->train_s);
      }
    }
    const std::optional<double> median_s = median_time_to(candidate, target);
    const std::optional<double> speedup = speedup_over_first(comparison, candidate);
    const bool all_reached = seconds.size() == candidate.runs.size();
    table.row({candidate.name, fmt::format("{:g}", candidate.runs.at(0).lr),
               fmt::format("{} of {}", seconds.size(), candidate.runs.size()),
               median_s ? format_seconds(*median_s) : "-",
               seconds.empty() ? "-" : format_seconds(std::ranges::min(seconds)),
               all_reached ? format_seconds(std::ranges::max(seconds)) : "-",
               speedup ? fmt::format("{:.2f}x", *speedup) : "-"});
    notes += candidate_notes(candidate, target);
  }
  return fmt::format("training time to a test {} of {:g}, without evaluations\n{}{}",
                     target.metric(), target.value, table.str(), notes);
}

}  // namespace millrace
