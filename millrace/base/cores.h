// The cores that a process may run on, and the time that it has had of them. From any thread.
#pragma once

#include <string>

namespace millrace {

// At least 1; fewer than the machine has under `taskset`, a batch scheduler or a container's
// cpuset or CPU quota. A quota is rounded up, and is read once.
int num_usable_cores();

// Equal for the processes of one machine, whatever host names their containers give them.
std::string machine_id();

// Equal for processes that may run on the very same cores of one machine, under the same quota.
std::string usable_cores_id();

double thread_cpu_s();   // processor time of the calling thread
double process_cpu_s();  // of all threads

}  // namespace millrace
