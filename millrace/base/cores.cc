#include "millrace/base/cores.h"

#include <dlfcn.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <sched.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cmath>
#include <ctime>
#include <fstream>
#include <limits>
#include <set>
#include <thread>
#include <vector>

#include "millrace/base/cgroup.h"
#include "millrace/base/host_name.h"
#include "millrace/base/text.h"

namespace millrace {
namespace {

std::atomic<bool> has_pinned_threads = false;

// A function of the OpenMP runtime that libtorch has loaded; null if there is none.
template <typename Function>
Function* openmp_function(const char* name) {
  return reinterpret_cast<Function*>(::dlsym(RTLD_DEFAULT, name));
}

// The CPUs of each place that OpenMP binds threads to. Empty unless OMP_PROC_BIND, OMP_PLACES or
// GOMP_CPU_AFFINITY is set.
const std::vector<std::set<int>>& openmp_places() {
  static const std::vector<std::set<int>> places = [] {
    auto* const binding = openmp_function<int()>("omp_get_proc_bind");
    auto* const num_places = openmp_function<int()>("omp_get_num_places");
    auto* const num_cpus = openmp_function<int(int)>("omp_get_place_num_procs");
    auto* const get_cpus = openmp_function<void(int, int*)>("omp_get_place_proc_ids");
    std::vector<std::set<int>> found;
    if (binding == nullptr || num_places == nullptr || num_cpus == nullptr || get_cpus == nullptr ||
        binding() == 0) {
      return found;
    }
    for (int place = 0; place < num_places(); ++place) {
      std::vector<int> cpus(static_cast<std::size_t>(num_cpus(place)));
      get_cpus(place, cpus.data());
      found.emplace_back(cpus.begin(), cpus.end());
    }
    return found;
  }();
  return places;
}

// OpenMP binds the main thread to its first place when it is loaded. The process may still use all
// of the places.
std::vector<int> with_openmp_places(const std::vector<int>& main_thread_cpus) {
  const std::vector<std::set<int>>& places = openmp_places();
  if (places.empty() || !std::ranges::equal(places.front(), main_thread_cpus)) {
    return main_thread_cpus;
  }
  std::set<int> cpus;
  for (const std::set<int>& place : places) {
    cpus.insert(place.begin(), place.end());
  }
  return {cpus.begin(), cpus.end()};
}

void set_own_affinity(const std::vector<int>& cpus) {
  if (!openmp_places().empty()) {
    // OpenMP binds a thread the first time that it needs its place, which must not be later.
    openmp_function<int()>("omp_get_place_num")();
  }
  cpu_set_t mask;
  CPU_ZERO(&mask);
  for (const int cpu : cpus) {
    CPU_SET(cpu, &mask);
  }
  ::sched_setaffinity(0, sizeof(mask), &mask);  // a refusal costs only speed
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

std::vector<int> usable_cpus() {
  cpu_set_t allowed;
  // It fails on a machine of more cores than the set holds; then all count.
  const bool known = ::sched_getaffinity(::getpid(), sizeof(allowed), &allowed) == 0;
  const int end =
      known ? CPU_SETSIZE : std::max(1, static_cast<int>(std::thread::hardware_concurrency()));
  std::vector<int> cpus;
  for (int cpu = 0; cpu < end; ++cpu) {
    if (!known || CPU_ISSET(cpu, &allowed)) {
      cpus.push_back(cpu);
    }
  }
  return with_openmp_places(cpus);
}

int num_usable_cores() {
  return std::min(static_cast<int>(usable_cpus().size()),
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
  const std::vector<int> cores = usable_cpus();
  const bool quota_binds = num_usable_cores() < std::ssize(cores);
  return fmt::format("{}:{}{}", machine_id(), fmt::join(cores, ","),
                     quota_binds ? ":" + cpu_quota().group : "");
}

bool cores_overlap(const std::string& a, const std::string& b) {
  const std::vector<std::string> first = split(a, ':');
  const std::vector<std::string> second = split(b, ':');
  if (first.size() < 2 || second.size() < 2 || first[0] != second[0]) {
    return false;
  }
  const std::vector<std::string> cpus = split(first[1], ',');
  return std::ranges::find_first_of(cpus, split(second[1], ',')) != cpus.end();
}

void pin_thread(const std::vector<int>& cpus) {
  has_pinned_threads = true;
  set_own_affinity(cpus);
}

void unpin_thread() {
  if (has_pinned_threads || !openmp_places().empty()) {
    set_own_affinity(usable_cpus());
  }
}

double thread_cpu_s() { return cpu_s(CLOCK_THREAD_CPUTIME_ID); }

double process_cpu_s() { return cpu_s(CLOCK_PROCESS_CPUTIME_ID); }

}  // namespace millrace
