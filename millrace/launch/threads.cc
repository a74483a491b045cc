#include "millrace/launch/threads.h"

#include <cstdlib>
#include <initializer_list>

namespace millrace {

void set_thread_variables() {
  // Ranks are the parallelism: a BLAS that starts threads of its own in each of them, or threads
  // that spin while they wait, would take the cores from the other ranks.
  for (const char* name : {"OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"}) {
    ::setenv(name, "1", 0);
  }
  ::setenv("OMP_WAIT_POLICY", "passive", 0);
}

}  // namespace millrace
