// The cores that a process may run on, and the time that it has had of them. From any thread.
#pragma once

#include <string>
#include <vector>

namespace millrace {

// The process's affinity mask, ascending. It is that of the main thread, which is never pinned.
std::vector<int> usable_cpus();

// At least 1; fewer than the machine has under `taskset`, a batch scheduler or a container's
// cpuset or CPU quota. A quota is rounded up, and is read once.
int num_usable_cores();

// Equal for the processes of one machine, whatever host names their containers give them.
std::string machine_id();

// Equal for processes that may run on the very same cores of one machine, under the same quota.
std::string usable_cores_id();
// Whether two such ids have a CPU in common.
bool cores_overlap(const std::string& a, const std::string& b);

// Restricts the calling thread, and those that it starts, to these CPUs, if the system allows it.
void pin_thread(const std::vector<int>& cpus);
// Gives the calling thread the process's mask. A helper that a rank may have started calls it
// first.
void unpin_thread();

double thread_cpu_s();   // processor time of the calling thread
double process_cpu_s();  // of all threads

}  // namespace millrace
