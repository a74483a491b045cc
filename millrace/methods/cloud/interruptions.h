// The duration of a run that is interrupted at random and resumes from its last checkpoint.
//
// Interruptions are a Poisson process, and may also hit a start or a save. The expected time is
// that of Daly, "A higher order estimate of the optimum checkpoint interval for restart dumps",
// FGCS 2006, in whole steps.
#pragma once

#include <cstdint>
#include <functional>
#include <vector>

namespace millrace::cloud {

// The run starts, and then saves after every `interval` steps and after the last one.
struct InterruptedRun {
  int64_t steps = 1;
  double step_s = 0;
  double save_s = 0;
  double startup_s = 0;            // paid again after every interruption
  double interruptions_per_s = 0;  // of all its machines together
};

// Exact; infinite where it overflows.
double expected_s(const InterruptedRun& run, int64_t interval);

// The interval with the least expected time, and so the least cost. Exact, in O(sqrt(steps)).
int64_t best_interval(const InterruptedRun& run);

// The duration of one run. `next_uptime_s` gives the time from each start to its interruption, and
// must eventually let the run finish.
double simulate_run(const InterruptedRun& run, int64_t interval,
                    const std::function<double()>& next_uptime_s);

// The durations of `count` runs with exponentially distributed uptimes. Deterministic. The work is
// proportional to the number of interruptions.
std::vector<double> simulate_runs(const InterruptedRun& run, int64_t interval, int count);

}  // namespace millrace::cloud
