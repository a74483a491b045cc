#include "millrace/base/cores.h"

#include <fmt/format.h>
#include <sched.h>

#include <algorithm>
#include <cmath>
#include <ctime>
#include <fstream>
#include <limits>
#include <thread>
#include <vector>

#include "millrace/base/cgroup.h"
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

// The tightest CPU quota. It is the whole machine if there is none.
const CgroupLimit& cpu_quota() {
  static const CgroupLimit quota = [] {
    std::vector<CgroupLimit> limits = cgroup_cpu_limits();
    limits.push_back({"", static_cast<double>(std::numeric_limits<int>::max())});
    return std::ranges::min(limits, {}, &CgroupLimit::value);
  }();
  return quota;
}

double cpu_s(clockid_t clock) {
  timespec now{};
  ::clock_gettime(clock, &now);
  return static_cast<double>(now.tv_sec) + 1e-9 * static_cast<double>(now.tv_nsec);
}

}  // namespace

int num_usable_cores() {
  return std::min(static_cast<int>(usable_cores().size()),
                  static_cast<int>(std::ceil(cpu_quota().value)));
}

std::string machine_id() {
  std::string machine;
  if (std::ifstream file("/proc/sys/kernel/random/boot_id"); !(file >> machine)) {
    machine = own_host_name();
  }
  return machine;
}

std::string usable_cores_id() {
  const std::vector<unsigned> cores = usable_cores();
  const bool quota_binds = num_usable_cores() < std::ssize(cores);
  return fmt::format("{}:{}{}", machine_id(), fmt::join(cores, ","),
                     quota_binds ? ":" + cpu_quota().group : "");
}

double thread_cpu_s() { return cpu_s(CLOCK_THREAD_CPUTIME_ID); }

double process_cpu_s() { return cpu_s(CLOCK_PROCESS_CPUTIME_ID); }

}  // namespace millrace
