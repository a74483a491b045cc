#include "millrace/comm/launch/threads.h"

#include <fmt/format.h>
#include <sys/resource.h>

#include <algorithm>
#include <array>
#include <cstdlib>
#include <exception>
#include <future>
#include <semaphore>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/base/text.h"

namespace millrace {
namespace {

// The plan gives each rank its threads: a BLAS that starts others, or threads that keep spinning
// while they wait, would take the cores from other ranks. A short spin bridges the gap between two
// operators.
constexpr std::array<std::pair<const char*, const char*>, 5> kThreadVariables = {{
    {"OMP_NUM_THREADS", "1"},
    {"OPENBLAS_NUM_THREADS", "1"},
    {"MKL_NUM_THREADS", "1"},
    {"OMP_WAIT_POLICY", "passive"},
    {"GOMP_SPINCOUNT", "10000"},
}};

// So few are not worth checking.
constexpr int kUncheckedRanks = 16;
// Finding the system's own limit would keep other programs from starting threads meanwhile.
constexpr int kMaxRanksPerProcess = 4096;

// How many of `wanted` threads can exist at once.
int count_startable_threads(int wanted) {
  std::promise<void> finish;
  const std::shared_future<void> finished = finish.get_future().share();
  std::binary_semaphore started(0);
  std::vector<std::thread> threads;
  threads.reserve(static_cast<std::size_t>(wanted));
  while (static_cast<int>(threads.size()) < wanted) {
    try {
      threads.emplace_back([&started, finished] {
        void* volatile memory = std::malloc(1);  // reserves the thread's malloc arena
        started.release();
        finished.wait();
        std::free(memory);
      });
    } catch (const std::exception&) {
      break;
    }
    started.acquire();
  }
  finish.set_value();
  for (std::thread& thread : threads) {
    thread.join();
  }
  return static_cast<int>(threads.size());
}

std::string thread_limit_text() {
  rlimit limit = {};
  if (::getrlimit(RLIMIT_AS, &limit) == 0 && limit.rlim_cur != RLIM_INFINITY) {
    return fmt::format("the address space limit of {} (ulimit -v)",
                       format_bytes(static_cast<double>(limit.rlim_cur)));
  }
  return "the system's limit on threads (ulimit -u, or the cgroup's pids.max)";
}

}  // namespace

void set_thread_variables() {
  for (const auto& [name, value] : kThreadVariables) {
    ::setenv(name, value, 0);
  }
  // Millrace pins its ranks itself.
  for (const char* name : {"OMP_PROC_BIND", "OMP_PLACES", "GOMP_CPU_AFFINITY"}) {
    ::unsetenv(name);
  }
}

bool is_thread_variable(std::string_view name) {
  return std::any_of(kThreadVariables.begin(), kThreadVariables.end(),
                     [name](const auto& variable) { return name == variable.first; });
}

void check_thread_limit(int num_ranks) {
  if (num_ranks <= kUncheckedRanks) {
    return;
  }
  std::string problem = fmt::format("exceed the limit of {}", kMaxRanksPerProcess);
  if (num_ranks <= kMaxRanksPerProcess) {
    const int needed = num_ranks + num_ranks / 2;  // some ranks have a loader or a reduction thread
    const int possible = count_startable_threads(needed);
    if (possible == needed) {
      return;
    }
    problem = fmt::format("need about {} threads, but {} allows {}", needed, thread_limit_text(),
                          possible);
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("{} workers in one process {}; use fewer workers or more --processes, or "
                          "plan for a larger cluster with `millrace plan`",
                          num_ranks, problem))
      .at_key("parallel.workers");
}

}  // namespace millrace
