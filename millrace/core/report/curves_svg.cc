// The plot of a CurveComparison. It needs no script or style sheet, so that a README can show it.
#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cmath>

#include "millrace/base/text.h"
#include "millrace/core/report/curves.h"
#include "millrace/core/report/internal/escape.h"

namespace millrace {
namespace {

// In pixels.
constexpr double kCurvesLeft = 64;
constexpr double kCurvesRight = 584;
constexpr double kCurvesTop = 32;
constexpr double kCurvesBottom = 312;
constexpr double kCurvesLineHeight = 20;
constexpr double kCurvesLetterWidth = 8;

// Okabe and Ito's palette for colour-blind readers, without its yellow.
constexpr std::array<const char*, 7> kCurveColours = {"#000000", "#d55e00", "#0072b2", "#009e73",
                                                      "#cc79a7", "#e69f00", "#56b4e9"};

// Covers a range with ticks at 1, 2 or 5 times a power of ten.
class CurveAxis {
 public:
  CurveAxis(double least, double most, double from_pixel, double to_pixel)
      : from_pixel_(from_pixel), to_pixel_(to_pixel) {
    const double rough = std::max({most / 8 - least / 8, 1e-5 * std::abs(most), 1e-12});
    const double power = std::pow(10.0, std::floor(std::log10(rough)));
    tick_ = 10 * power;
    for (const double factor : {5.0, 2.0, 1.0}) {
      tick_ = factor * power >= rough ? factor * power : tick_;
    }
    first_ = std::floor(least / tick_);
    intervals_ = std::max(1, static_cast<int>(std::ceil(most / tick_) - first_));
  }

  int num_ticks() const { return intervals_ + 1; }
  double tick(int index) const { return (first_ + index) * tick_; }
  // A value beyond the axis lies at its end.
  double pixel(double value) const {
    return std::lerp(from_pixel_, to_pixel_,
                     std::clamp((value / tick_ - first_) / intervals_, 0.0, 1.0));
  }

 private:
  double from_pixel_;
  double to_pixel_;
  double tick_ = 1;
  double first_ = 0;  // in ticks
  int intervals_ = 1;
};

struct CurveAxes {
  CurveAxis x;
  CurveAxis y;
};

// A loss that grows beyond its start does not stretch the axis, which would flatten all others.
CurveAxes axes_of_curves(const CurveComparison& comparison) {
  const QualityTarget& target = comparison.target;
  double last_s = 0;
  double least = target.value;
  double most = target.value;
  for (const CandidateCurves& candidate : comparison.candidates) {
    for (const LearningCurve& run : candidate.runs) {
      for (const CurvePoint& point : run.points) {
        last_s = std::max(last_s, point.train_s);
        least = std::min(least, target.metric_of(point));
        most = std::max(most, target.metric_of(target.is_accuracy ? point : run.points.front()));
      }
    }
  }
  return {CurveAxis(0, last_s > 0 ? last_s : 1, kCurvesLeft, kCurvesRight),
          CurveAxis(least, most, kCurvesBottom, kCurvesTop)};
}

std::string curve_label(double x, double y, const char* anchor, const std::string& text) {
  return fmt::format("<text x='{:.1f}' y='{:.1f}' text-anchor='{}'>{}</text>\n", x, y, anchor,
                     internal::escape_markup(text));
}

std::string curve_grid(const CurveAxes& axes, const QualityTarget& target) {
  std::string svg;
  for (int i = 0; i < axes.x.num_ticks(); ++i) {
    const double x = axes.x.pixel(axes.x.tick(i));
    svg += fmt::format("<path d='M{:.1f} {}V{}' stroke='#ddd'/>\n", x, kCurvesTop, kCurvesBottom);
    svg += curve_label(x, kCurvesBottom + kCurvesLineHeight, "middle",
                       fmt::format("{:g}", axes.x.tick(i)));
  }
  for (int i = 0; i < axes.y.num_ticks(); ++i) {
    const double y = axes.y.pixel(axes.y.tick(i));
    svg += fmt::format("<path d='M{} {:.1f}H{}' stroke='#ddd'/>\n", kCurvesLeft, y, kCurvesRight);
    svg += curve_label(kCurvesLeft - 8, y + 4, "end", fmt::format("{:g}", axes.y.tick(i)));
  }
  svg += fmt::format("<path d='M{} {:.1f}H{}' stroke='#555' stroke-dasharray='6 4'/>\n",
                     kCurvesLeft, axes.y.pixel(target.value), kCurvesRight);
  svg += curve_label(kCurvesLeft, kCurvesLineHeight, "start",
                     fmt::format("test {}, a line per seed", target.metric()));
  return svg + curve_label((kCurvesLeft + kCurvesRight) / 2, kCurvesBottom + 2 * kCurvesLineHeight,
                           "middle", "training time, s");
}

std::string curve_line(const LearningCurve& run, const CurveAxes& axes,
                       const QualityTarget& target) {
  std::vector<std::string> corners;
  for (const CurvePoint& point : run.points) {
    corners.push_back(fmt::format("{:.1f},{:.1f}", axes.x.pixel(point.train_s),
                                  axes.y.pixel(target.metric_of(point))));
  }
  std::string svg = fmt::format("<polyline points='{}' fill='none'/>\n", join(corners, " "));
  if (const std::optional<CurvePoint> point = first_at_target(run, target)) {
    svg += fmt::format("<circle cx='{:.1f}' cy='{:.1f}' r='2.5'/>\n", axes.x.pixel(point->train_s),
                       axes.y.pixel(target.metric_of(*point)));
  }
  return svg;
}

}  // namespace

std::string curves_svg(const CurveComparison& comparison) {
  const QualityTarget& target = comparison.target;
  const CurveAxes axes = axes_of_curves(comparison);
  const double legend_x = kCurvesRight + 24;
  const std::string heading = fmt::format("median time to {:g}", target.value);
  std::string body =
      curve_grid(axes, target) + curve_label(legend_x, kCurvesLineHeight, "start", heading);
  std::size_t letters = heading.size();
  double y = kCurvesTop + 8;
  for (std::size_t i = 0; i < comparison.candidates.size(); ++i) {
    const CandidateCurves& candidate = comparison.candidates[i];
    body += fmt::format("<g stroke='{0}' fill='{0}' stroke-width='1.5' stroke-dasharray='{1}'>\n",
                        kCurveColours[i % kCurveColours.size()], 3 * (i / kCurveColours.size()));
    for (const LearningCurve& run : candidate.runs) {
      body += curve_line(run, axes, target);
    }
    const std::optional<double> median_s = median_time_to(candidate, target);
    const std::string entry =
        candidate.name + ": " + (median_s ? format_seconds(*median_s) : "not reached");
    body += fmt::format("<path d='M{} {}h18' stroke-width='3'/>\n</g>\n", legend_x, y);
    body += curve_label(legend_x + 24, y + 4, "start", entry);
    letters = std::max(letters, entry.size());
    y += kCurvesLineHeight;
  }
  return fmt::format(
      "<svg xmlns='http://www.w3.org/2000/svg' width='{0}' height='{1}' viewBox='0 0 {0} {1}' "
      "font-family='sans-serif' font-size='13'>\n"
      "<rect width='{0}' height='{1}' fill='#fff'/>\n{2}</svg>\n",
      legend_x + 32 + kCurvesLetterWidth * static_cast<double>(letters),
      std::max(y, kCurvesBottom + 2.5 * kCurvesLineHeight), body);
}

}  // namespace millrace
