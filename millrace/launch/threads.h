// The variables that keep BLAS and OpenMP from starting threads of their own in every rank.
#pragma once

namespace millrace {

// Sets those that the user has not set. Libraries read them when they are loaded, so this affects
// the processes started afterwards.
void set_thread_variables();

}  // namespace millrace
