#include "millrace/base/cores.h"

#include <fmt/format.h>
#include <sched.h>

#include <algorithm>
#include <ctime>
#include <fstream>
#include <thread>
#include <vector>

#include "millrace/base/host_name.h"

namespace millrace {
namespace {

std::vector<unsigned> usable_cores() {
  cpu_set_t allowed;
  // It fails on a machine of more cores than the set holds; then all count.
  const bool known = ::sched_getaffinity(0, sizeof(allowed), &allowed) == 0;
  const unsigned end = known ? CPU_SETSIZE : std::max(1U, std::thread::hardware_concurrency());
  std::vector<unsigned> cores;
  for (unsigned core = 0; core < end; ++core) {
    if (!known || CPU_ISSET(core, &allowed)) {
      cores.push_back(core);
    }
  }
  return cores;
}

double cpu_s(clockid_t clock) {
  timespec now{};
  ::clock_gettime(clock, &now);
  return static_cast<double>(now.tv_sec) + 1e-9 * static_cast<double>(now.tv_nsec);
}

}  // namespace

int num_usable_cores() { return static_cast<int>(usable_cores().size()); }

std::string usable_cores_id() {
  std::string machine;
  if (std::ifstream file("/proc/sys/kernel/random/boot_id"); !(file >> machine)) {
    machine = own_host_name();
  }
  return fmt::format("{}:{}", machine, fmt::join(usable_cores(), ","));
}

double thread_cpu_s() { return cpu_s(CLOCK_THREAD_CPUTIME_ID); }

double process_cpu_s() { return cpu_s(CLOCK_PROCESS_CPUTIME_ID); }

}  // namespace millrace
