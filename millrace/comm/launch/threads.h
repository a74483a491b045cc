// The threads of a process: the variables that keep BLAS and OpenMP from starting their own in
// every rank, and the system's limit.
#pragma once

#include <string_view>

namespace millrace {

// Sets those that the user has not set. Libraries read them when they are loaded, so this affects
// the processes started afterwards.
void set_thread_variables();
bool is_thread_variable(std::string_view name);

// Throws Error(kInvalidArgument), naming the limits, if this process cannot start the threads for
// so many ranks.
void check_thread_limit(int num_ranks);

}  // namespace millrace
