// Assigns the unequal samples of a step to its microbatches, so that the largest encoder or
// language model load of any microbatch is as small as possible.
//
// Source: the online microbatch scheduler of DFLOP (SIGMOD 2026, arXiv 2603.25120), which gives
// this problem to CP-SAT with a time limit. Our reconstruction uses longest-first greedy, local
// search, and branch and bound. Its limits count operations instead of seconds, so the result is a
// pure function of the arguments.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "millrace/core/assignment.h"
#include "millrace/core/sample_size.h"

namespace millrace {

struct SampleLoad {
  double encoder = 0;
  double language = 0;
};

std::vector<SampleLoad> sample_loads(std::span<const SampleSize> sizes, const SizeWeights& weights);

// Consecutive samples in equal numbers, as a run without balancing has them.
Assignment assign_in_order(std::size_t samples, int64_t microbatches);
// The largest sample first, each to the microbatch that is then least loaded.
Assignment assign_longest_first(std::span<const SampleLoad> loads, int64_t microbatches);
// Never worse than assign_longest_first(), and optimal for small steps.
Assignment assign_balanced(std::span<const SampleLoad> loads, int64_t microbatches);

SampleLoad microbatch_load(std::span<const SampleLoad> loads, std::span<const std::size_t> samples);
// The objective of assign_balanced(): the largest sum of either load over a microbatch.
double peak_load(std::span<const SampleLoad> loads, const Assignment& assignment);

}  // namespace millrace
