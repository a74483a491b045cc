// Rejects a search on a huge cluster before it starts. Work is estimated and never timed, so that
// all processes of a run agree.
#pragma once

#include "millrace/base/error.h"
#include "millrace/core/cluster.h"

namespace millrace::internal {

inline constexpr int kAlwaysSearchedWorkers = 1024;

// Throws Error(kInvalidArgument) for more than so many workers and 10^10 steps. A step is a few
// arithmetic operations.
void check_search_size(double steps, int workers);

// Whether check_search_size() threw it.
bool is_search_too_large(const Error& error);

// The steps of looking up the link of every pair of workers.
double link_lookup_steps(const Cluster& cluster, int workers);

}  // namespace millrace::internal
