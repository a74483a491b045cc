// The ways to divide a run's cores into workers and intra-op threads. prepare() plans each, and
// takes the fastest.
#pragma once

#include <string>
#include <vector>

#include "millrace/train/prepare.h"

namespace millrace::internal {

// Copies of `draft`, which has its configuration and workload, with workers, threads and pinning
// decided. There is at least one, and the one with the most workers is first. Collective.
std::vector<ResolvedRun> core_choices(ResolvedRun draft, const PrepareOptions& options);

// The numbers of workers that are worth a profile each, descending: `most`, a divisor of `cores`
// between it and 1, and 1.
std::vector<int> worker_counts(int most, int cores);

// "2 workers x 1 thread"
std::string describe_cores(const ResolvedRun& run);

}  // namespace millrace::internal
