#include "millrace/methods/replay/reduction_line.h"

#include <algorithm>
#include <map>
#include <numeric>
#include <utility>
#include <vector>

#include "millrace/base/median.h"

namespace millrace {
namespace {

// Stalls of a few milliseconds are part of every step, and a median would miss them. A plain mean
// would count the first step's connecting.
double median_of_means(const std::vector<double>& values) {
  const std::ptrdiff_t size = std::ssize(values);
  const std::ptrdiff_t groups = std::min<std::ptrdiff_t>(size, 5);
  std::vector<double> means;
  for (std::ptrdiff_t group = 0; group < groups; ++group) {
    const auto first = values.begin() + size * group / groups;
    const auto last = values.begin() + size * (group + 1) / groups;
    means.push_back(std::accumulate(first, last, 0.0) / static_cast<double>(last - first));
  }
  return median(std::move(means));
}

using SecondsBySize = std::map<double, std::vector<double>>;

ReductionLine line_through(const SecondsBySize& seconds, double latency_s, double least_byte_s) {
  double count = 0;
  double x = 0;
  double t = 0;
  double xx = 0;
  double xt = 0;
  for (const auto& [bytes, values] : seconds) {
    const auto weight = static_cast<double>(values.size());
    const double mean_s = median_of_means(values);
    count += weight;
    x += weight * bytes;
    t += weight * mean_s;
    xx += weight * bytes * bytes;
    xt += weight * bytes * mean_s;
  }
  if (x == 0) {
    return {t / count, 0, 1};
  }
  if (seconds.rbegin()->first < 2 * seconds.begin()->first) {
    return {latency_s, std::max(0.0, (t - count * latency_s) / x), 1};
  }
  const double slope = (count * xt - x * t) / (count * xx - x * x);
  const double byte_s = std::min(std::max(slope, least_byte_s), t / x);
  return {std::max(0.0, (t - byte_s * x) / count), byte_s, static_cast<int>(seconds.size())};
}

// A rate limit lets short bursts pass, so small messages alone make a link seem faster than it is.
double link_byte_s(const Cluster& cluster, const std::vector<int>& ranks,
                   const SecondsBySize& seconds) {
  constexpr double kLargestBurstGain = 1.25;
  const auto& [bytes, values] = *seconds.rbegin();
  const double link_s = cluster.all_reduce_s(ranks, bytes) - cluster.all_reduce_s(ranks, 0);
  return bytes > 0 && link_s <= kLargestBurstGain * median_of_means(values) ? link_s / bytes : 0;
}

}  // namespace

double vector_bytes(const RecordedReduction& reduction) {
  const auto members = static_cast<double>(reduction.ranks.size());
  return static_cast<double>(reduction.bytes) * members / (2 * (members - 1));
}

ReductionLine fit_reductions(const Recording& recording, int stage, const Cluster* cluster) {
  SecondsBySize seconds;
  const RecordedReduction* last = nullptr;
  for (const RecordedReduction& each : recording.reductions) {
    if (each.stage == stage) {
      seconds[vector_bytes(each)].push_back(each.own_s);
      last = &each;
    }
  }
  if (last == nullptr) {
    return {};
  }
  ReductionLine line =
      line_through(seconds, last->latency_s,
                   cluster == nullptr ? 0 : link_byte_s(*cluster, last->ranks, seconds));
  std::vector<double> excess_s;
  for (const RecordedReduction& each : recording.reductions) {
    if (each.stage == stage && each.beside && each.number == 0) {
      excess_s.push_back(each.own_s - line.seconds(vector_bytes(each)));
    }
  }
  line.contention_s = std::max(0.0, median_of_means(excess_s));
  return line;
}

}  // namespace millrace
