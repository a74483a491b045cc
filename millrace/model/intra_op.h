// The intra-op threads of the calling thread. libtorch's operators, MKL and Millrace's kernels
// share them: they are libtorch's OpenMP team.
#pragma once

#include <cstdint>
#include <functional>

#include "millrace/model/kernels/threads.h"

namespace millrace {

// For the calling thread only. Threads that start later get one. A libtorch without OpenMP keeps
// one too.
void set_intra_op_threads(int count);

kernels::Threads intra_op_threads();

// Calls `work` on a new thread that has no team, and waits for it. No other thread is affected.
void run_on_one_thread(const std::function<void()>& work);

// Whether the calling thread's team has exactly `count` threads, which OpenMP will not reduce.
bool has_team_of(int count);

// Calls `work` on all threads of such a team at once, so the calls may wait for each other. Each
// has one intra-op thread meanwhile.
void run_on_team(const std::function<void(int index)>& work);

// Calls `visit` on ranges that cover the items, each of which is a pass over `item_elements`
// elements. `visit` may use data pointers, but no tensor operators. Rethrows its first exception.
void parallel_ranges(int64_t items, int64_t item_elements,
                     const std::function<void(int64_t begin, int64_t end)>& visit);

}  // namespace millrace
