#include "millrace/methods/cloud/interruptions.h"

#include <algorithm>
#include <cmath>
#include <limits>

#include "millrace/base/random.h"

namespace millrace::cloud {
namespace {

int64_t divide_up(int64_t a, int64_t b) { return (a + b - 1) / b; }

double steps_and_save_s(const InterruptedRun& run, int64_t steps) {
  return static_cast<double>(steps) * run.step_s + run.save_s;
}

// The expected time until `seconds` have passed without an interruption.
double time_to_survive_s(double seconds, double rate) {
  return rate > 0 ? std::expm1(rate * seconds) / rate : seconds;
}

}  // namespace

double expected_s(const InterruptedRun& run, int64_t interval) {
  const double rate = run.interruptions_per_s;
  const auto segment_s = [&](int64_t steps) {
    return std::exp(rate * run.startup_s) * time_to_survive_s(steps_and_save_s(run, steps), rate);
  };
  const int64_t earlier = (run.steps - 1) / interval;  // segments before the last one
  const double earlier_s = earlier > 0 ? static_cast<double>(earlier) * segment_s(interval) : 0;
  const double total_s = time_to_survive_s(run.startup_s, rate) + earlier_s +
                         segment_s(run.steps - earlier * interval);
  return std::isnan(total_s) ? std::numeric_limits<double>::infinity() : total_s;
}

int64_t best_interval(const InterruptedRun& run) {
  // A segment's time is convex in its length. Of the intervals that give the same number of
  // segments, the shortest is therefore best, and only that one is tried.
  int64_t best = run.steps;
  double best_s = expected_s(run, best);
  for (int64_t interval = run.steps; interval > 1;) {
    interval = divide_up(run.steps, divide_up(run.steps, interval - 1));
    if (const double seconds = expected_s(run, interval); seconds < best_s) {
      best = interval;
      best_s = seconds;
    }
  }
  return best;
}

double simulate_run(const InterruptedRun& run, int64_t interval,
                    const std::function<double()>& next_uptime_s) {
  double elapsed_s = 0;
  for (int64_t left = run.steps;;) {
    const int64_t saves = divide_up(left, interval);
    const double needed_s = run.startup_s + static_cast<double>(left) * run.step_s +
                            static_cast<double>(saves) * run.save_s;
    const double uptime_s = next_uptime_s();
    if (uptime_s >= needed_s) {
      return elapsed_s + needed_s;
    }
    elapsed_s += uptime_s;
    if (uptime_s > run.startup_s) {
      const auto saved =
          static_cast<int64_t>((uptime_s - run.startup_s) / steps_and_save_s(run, interval));
      left -= std::min(saved, saves - 1) * interval;
    }
  }
}

std::vector<double> simulate_runs(const InterruptedRun& run, int64_t interval, int count) {
  const RandomKey key = RandomKey(1).with("interruptions");
  uint64_t draws = 0;
  const std::function<double()> next_uptime_s = [&] {
    return run.interruptions_per_s > 0
               ? -std::log1p(-key.uniform(draws++)) / run.interruptions_per_s
               : std::numeric_limits<double>::infinity();
  };
  std::vector<double> durations;
  for (int i = 0; i < count; ++i) {
    durations.push_back(simulate_run(run, interval, next_uptime_s));
  }
  return durations;
}

}  // namespace millrace::cloud
