// The ways to divide a run's cores into workers and intra-op threads. prepare() plans those that
// may be the fastest.
#pragma once

#include <string>
#include <vector>

#include "millrace/runtime/train/prepare.h"

namespace millrace::internal {

// Copies of `draft`, which has its configuration and workload, with workers, threads and pinning
// decided. There is at least one, and the one with the most workers is first. Collective.
std::vector<ResolvedRun> core_choices(ResolvedRun draft, const PrepareOptions& options);

// The numbers of workers that are worth a profile each, descending: `most`, a divisor of `cores`
// between it and 1, and 1.
std::vector<int> worker_counts(int most, int cores);

// How many times faster than `single`, the planned run of one worker, `workers` workers must be
// predicted to be preferred. It stands for what a converted model's short profile does not show:
// its noise, the unequal work of padded samples, and the replicas' copies of the gradients.
double required_speedup(const ResolvedRun& single, int workers);

// False if `single` computes so close to the cores' peak that this speedup is out of reach.
bool may_gain(const ResolvedRun& single, int workers);

// "2 workers x 1 thread"
std::string describe_cores(const ResolvedRun& run);

}  // namespace millrace::internal
