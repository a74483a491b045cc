#include "millrace/methods/accept/device_fit.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/linear_solve.h"

namespace millrace {
namespace {

// Observations that say a kind's factor is 1.
constexpr double kFactorRidge = 3;

// What of an observation the terms but the first may lay claim to before it costs as much as an
// error of theirs: few observations are explained by the first alone, as far as that goes.
constexpr double kTermRidge = 0.3;

std::array<double, DeviceFit::kTerms> terms_of(const LayerProfile& layer, int64_t samples,
                                               LayerPass pass, double base_s) {
  return {base_s, pass_flops(layer, samples, pass), pass_bytes(layer, samples), 1.0};
}

}  // namespace

void DeviceFit::observe(const LayerProfile& layer, int64_t samples, LayerPass pass, double base_s,
                        double measured_s) {
  observe_sum({{&layer, pass, base_s}}, samples, measured_s);
}

void DeviceFit::observe_sum(const std::vector<Part>& parts, int64_t samples, double measured_s) {
  Observation observation;
  observation.measured_s = measured_s;
  double base_s = 0;
  for (const Part& part : parts) {
    base_s += part.base_s;
    if (part.base_s > 0) {
      Terms& terms = observation.terms[part.layer->kind];
      const Terms own = terms_of(*part.layer, samples, part.pass, part.base_s);
      for (std::size_t k = 0; k < kTerms; ++k) {
        terms[k] += own[k];
      }
    }
  }
  if (!(base_s > 0 && measured_s > 0) || !std::isfinite(base_s) || !std::isfinite(measured_s)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer {}{}: expected times above 0, found {} s on the first device "
                            "and {} s on this one; leave out layers that take no time",
                            parts.empty() ? "" : parts.front().layer->name,
                            parts.size() > 1 ? " and more" : "", base_s, measured_s));
  }
  observations_.push_back(std::move(observation));
  fit();
}

double DeviceFit::by_terms(const Terms& terms) const {
  double seconds = 0;
  for (std::size_t k = 0; k < kTerms; ++k) {
    seconds += coefficients_[k] * terms[k];
  }
  return seconds;
}

void DeviceFit::fit() {
  std::vector<std::vector<double>> rows;
  for (const Observation& observation : observations_) {
    std::vector<double> row(kTerms, 0.0);
    for (const auto& [kind, terms] : observation.terms) {
      for (std::size_t k = 0; k < kTerms; ++k) {
        row[k] += terms[k] / observation.measured_s;
      }
    }
    rows.push_back(std::move(row));
  }
  std::vector<double> targets(rows.size(), 1.0);
  const std::size_t observed = rows.size();
  for (std::size_t k = 1; k < kTerms; ++k) {
    std::vector<double> claim(kTerms, 0.0);
    for (std::size_t r = 0; r < observed; ++r) {
      claim[k] += kTermRidge * rows[r][k] / static_cast<double>(observed);
    }
    rows.push_back(std::move(claim));
    targets.push_back(0);
  }
  const std::vector<double> found = internal::non_negative_least_squares(rows, targets);
  std::copy(found.begin(), found.end(), coefficients_.begin());
  // What the terms leave of a sum is laid to its kinds by their shares of it.
  std::map<std::string, double> sums;
  std::map<std::string, double> counts;
  for (const Observation& observation : observations_) {
    double expected = 0;
    for (const auto& [kind, terms] : observation.terms) {
      expected += by_terms(terms);
    }
    if (expected > 0) {
      for (const auto& [kind, terms] : observation.terms) {
        const double share = by_terms(terms) / expected;
        sums[kind] += share * std::log(observation.measured_s / expected);
        counts[kind] += share;
      }
    }
  }
  factors_.clear();
  for (const auto& [kind, sum] : sums) {
    factors_[kind] = std::exp(sum / (counts[kind] + kFactorRidge));
  }
}

double DeviceFit::predict(const LayerProfile& layer, int64_t samples, LayerPass pass,
                          double base_s) const {
  if (base_s <= 0) {
    return 0;
  }
  const auto factor = factors_.find(layer.kind);
  return by_terms(terms_of(layer, samples, pass, base_s)) *
         (factor == factors_.end() ? 1.0 : factor->second);
}

Profile with_fitted_latencies(Profile profile, const DeviceFit& fit) {
  for (LayerProfile& layer : profile.layers) {
    const auto refine = [&](const char* field, LayerPass pass, double& seconds) {
      if (std::find(layer.estimated.begin(), layer.estimated.end(), field) !=
          layer.estimated.end()) {
        seconds = fit.predict(layer, profile.samples_per_microbatch, pass, seconds);
      }
    };
    refine("forward_s", LayerPass::kForward, layer.forward_s);
    refine("input_gradient_s", LayerPass::kInputGradient, layer.input_gradient_s);
    refine("weight_gradient_s", LayerPass::kWeightGradient, layer.weight_gradient_s);
  }
  return profile;
}

double fit_seconds_per_flop(std::vector<FlopsTime> observed) {
  std::erase_if(observed, [](const FlopsTime& one) { return !(one.flops > 0 && one.seconds > 0); });
  if (observed.empty()) {
    return 0;
  }
  // sum |c f / t - 1| = sum (f / t) |c - t / f|: the median of t / f, each weighing f / t.
  std::sort(observed.begin(), observed.end(), [](const FlopsTime& a, const FlopsTime& b) {
    return a.seconds * b.flops < b.seconds * a.flops;
  });
  double total = 0;
  for (const FlopsTime& one : observed) {
    total += one.flops / one.seconds;
  }
  double seen = 0;
  for (const FlopsTime& one : observed) {
    seen += one.flops / one.seconds;
    if (seen >= total / 2) {
      return one.seconds / one.flops;
    }
  }
  return observed.back().seconds / observed.back().flops;
}

}  // namespace millrace
