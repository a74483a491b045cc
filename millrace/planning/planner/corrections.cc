#include "millrace/planning/planner/corrections.h"

#include <algorithm>
#include <functional>
#include <map>
#include <ranges>
#include <utility>

#include "millrace/base/median.h"

namespace millrace {
namespace {

// The factors within which speeds and bandwidths count as equal.
constexpr double kSpeedNoise = 1.1;
constexpr double kBandwidthNoise = 1.5;

// Whether a device's errors are beyond the noise, in one direction, in three steps of four.
bool differs_steadily(const std::vector<double>& own, const std::vector<double>& typical) {
  std::vector<double> ratios(own.size());
  std::ranges::transform(own, typical, ratios.begin(), std::divides());
  std::ranges::sort(ratios);
  const std::size_t quarter = ratios.size() / 4;
  return ratios[quarter] > kSpeedNoise || ratios[ratios.size() - 1 - quarter] < 1 / kSpeedNoise;
}

bool is_equal_bandwidth(double one, double other) {
  return std::max(one, other) < kBandwidthNoise * std::min(one, other);
}

using Transfers = std::vector<const TraceTransfer*>;  // by their ends
using LinkSide = std::pair<int, bool>;                // a device, and whether it receives

// Returns the bytes that a link has carried while a transfer was on its way.
double bytes_during(const TraceTransfer& transfer, const Transfers& of_link) {
  double bytes = 0;
  for (auto each = std::ranges::lower_bound(of_link, transfer.start_s, {}, &TraceTransfer::end_s);
       each != of_link.end() && (*each)->end_s <= transfer.end_s; ++each) {
    const TraceTransfer& other = **each;
    const double share = other.start_s < transfer.start_s
                             ? (other.end_s - transfer.start_s) / (other.end_s - other.start_s)
                             : 1;
    bytes += share * static_cast<double>(other.bytes);
  }
  return bytes;
}

// A transfer, with the bytes that the busier of its two links has carried meanwhile.
struct TimedTransfer {
  double link_bytes = 0;
  double seconds = 0;  // beyond the latency

  double bytes_per_s() const { return link_bytes / seconds; }
};

// Returns the transfers that are large enough to time, by sender and receiver.
std::map<std::pair<int, int>, std::vector<TimedTransfer>> timed_by_connection(
    const Cluster& cluster, const std::vector<TraceTransfer>& transfers) {
  constexpr int64_t kLeastTimedBytes = 16 << 10;
  constexpr double kLeastS = 1e-6;
  Transfers sorted;
  for (const TraceTransfer& each : transfers) {
    sorted.push_back(&each);
  }
  std::ranges::sort(sorted, {}, &TraceTransfer::end_s);
  std::map<LinkSide, Transfers> of_side;
  for (const TraceTransfer* each : sorted) {
    of_side[{each->from, false}].push_back(each);
    of_side[{each->to, true}].push_back(each);
  }
  std::map<std::pair<int, int>, std::vector<TimedTransfer>> timed;
  for (const TraceTransfer& each : transfers) {
    if (each.bytes >= kLeastTimedBytes) {
      const double latency_s = cluster.latency_between(each.from, each.to);
      timed[{each.from, each.to}].push_back(
          {std::max(bytes_during(each, of_side.at({each.from, false})),
                    bytes_during(each, of_side.at({each.to, true}))),
           std::max(each.end_s - each.start_s - latency_s, kLeastS)});
    }
  }
  return timed;
}

// Returns a connection's factor. A busy host only delays transfers, so the quicker ones show the
// link. One that is over within a time slice cannot show that the link has slowed.
double connection_factor(std::vector<TimedTransfer> timed, double bytes_per_s, double earlier) {
  constexpr double kTimeSliceS = 0.02;
  std::ranges::sort(timed, {}, &TimedTransfer::bytes_per_s);
  const TimedTransfer& quick = timed[3 * (timed.size() - 1) / 4];
  const double factor = quick.bytes_per_s() / bytes_per_s;
  return quick.seconds >= kTimeSliceS ? factor
                                      : std::clamp(factor, earlier, std::max(1.0, earlier));
}

// The factors of the connections of each side of a link, by their other sides.
using SideConnections = std::map<LinkSide, std::map<LinkSide, double>>;

double best_connection(const std::map<LinkSide, double>& connections) {
  return std::ranges::max(std::views::values(connections));
}

// A link is as fast as its best connection. That is only a lower bound if it is the only one, and
// leads to a link whose other connections are as slow.
bool is_limited_by_other_side(const std::map<LinkSide, double>& own, const SideConnections& all) {
  const auto& [other, factor] = *own.begin();
  return own.size() == 1 && all.at(other).size() > 1 &&
         is_equal_bandwidth(factor, best_connection(all.at(other)));
}

}  // namespace

std::vector<double> speed_corrections(std::vector<double> factors,
                                      const std::vector<double>& predicted_s,
                                      const std::vector<std::vector<double>>& measured_s) {
  constexpr double kLeastShare = 0.02;                // of the busiest device's time
  std::map<std::size_t, std::vector<double>> errors;  // by device and step
  for (std::size_t device = 0; device < predicted_s.size(); ++device) {
    if (predicted_s[device] > kLeastShare * std::ranges::max(predicted_s) &&
        std::ranges::all_of(measured_s, [device](const auto& step) { return step[device] > 0; })) {
      for (const std::vector<double>& step : measured_s) {
        errors[device].push_back(step[device] / predicted_s[device]);
      }
    }
  }
  // A host that is mostly idle outruns its quota, and would not keep that speed under load.
  const auto is_busy = [&](std::size_t device) {
    return 2 * predicted_s[device] >= std::ranges::max(predicted_s);
  };
  std::vector<double> typical;
  for (std::size_t step = 0; step < measured_s.size(); ++step) {
    std::vector<double> of_step;
    for (const auto& [device, own] : errors) {
      if (is_busy(device)) {
        of_step.push_back(own[step]);
      }
    }
    std::ranges::sort(of_step);
    typical.push_back(of_step.empty() ? 1 : of_step[(of_step.size() - 1) / 2]);
  }
  for (std::size_t device = 0; !typical.empty() && device < factors.size(); ++device) {
    double error = median(typical);
    if (const auto own = errors.find(device);
        own != errors.end() && differs_steadily(own->second, typical)) {
      error = std::max(median(own->second), is_busy(device) ? 0 : error);
    }
    factors[device] /= error;
  }
  return factors;
}

LinkCorrections link_corrections(const Cluster& cluster, LinkCorrections earlier,
                                 const std::vector<TraceTransfer>& transfers) {
  std::vector<double>& factors = earlier.factors;
  SideConnections sides;
  std::vector<double> delays_s;
  for (const auto& [ends, timed] : timed_by_connection(cluster, transfers)) {
    const auto [from, to] = ends;
    const double bytes_per_s = cluster.bandwidth_between(from, to);
    const double factor =
        connection_factor(timed, bytes_per_s, std::min(factors.at(from), factors.at(to)));
    sides[{from, false}][{to, true}] = sides[{to, true}][{from, false}] = factor;
    for (const TimedTransfer& each : timed) {
      delays_s.push_back(each.seconds - each.link_bytes / (factor * bytes_per_s));
    }
  }
  std::map<int, double> measured;  // by device: its slower direction
  for (const auto& [side, own] : sides) {
    const double least = is_limited_by_other_side(own, sides) ? factors[side.first] : 0;
    const double factor = std::max(least, best_connection(own));
    double& slower = measured.try_emplace(side.first, factor).first->second;
    slower = std::min(slower, factor);
  }
  if (measured.empty()) {
    return earlier;
  }
  const double typical = median(std::ranges::to<std::vector>(std::views::values(measured)));
  for (int device = 0; device < std::ssize(factors); ++device) {
    const double own = measured.contains(device) ? measured[device] : factors[device];
    factors[device] = is_equal_bandwidth(own, typical) ? typical : own;
  }
  earlier.extra_latency_s = std::max(0.0, median(delays_s));
  return earlier;
}

Cluster with_measured_links(Cluster cluster, const std::vector<int>& processes,
                            std::vector<TraceTransfer> transfers) {
  const auto first_of = [&processes](int process) {
    return static_cast<int>(std::ranges::find(processes, process) - processes.begin());
  };
  for (TraceTransfer& each : transfers) {
    each.from = first_of(each.from);
    each.to = first_of(each.to);
  }
  const std::vector<double> factors =
      link_corrections(cluster, {std::vector(processes.size(), 1.0)}, transfers).factors;
  std::vector<LinkOverride> links;
  for (int to = 0; !transfers.empty() && to < std::ssize(processes); ++to) {
    for (int from = 0; from < to; ++from) {
      const double factor =
          std::min(factors[first_of(processes[from])], factors[first_of(processes[to])]);
      if (processes[from] != processes[to] && !is_equal_bandwidth(factor, 1)) {
        links.push_back({from, to, factor * cluster.bandwidth_between(from, to),
                         cluster.latency_between(from, to)});
        std::erase_if(cluster.links, [&](const LinkOverride& each) {
          return std::minmax(each.from, each.to) == std::minmax(from, to);
        });
      }
    }
  }
  cluster.links.append_range(links);
  return cluster;
}

}  // namespace millrace
