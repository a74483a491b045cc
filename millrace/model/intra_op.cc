#include "millrace/model/intra_op.h"

#include <ATen/Parallel.h>
#include <c10/util/ParallelGuard.h>
#include <c10/util/ScopeExit.h>
#include <dlfcn.h>
#include <sched.h>
#include <torch/csrc/stable/c/shim.h>

#include <atomic>
#include <exception>
#include <future>

#include "millrace/base/error.h"

namespace millrace {
namespace {

// Calls a function of the OpenMP or MKL that libtorch has loaded. Without one, it returns zero.
template <typename Result, typename... Arguments>
Result call_if_loaded(const char* name, Arguments... arguments) {
  auto* const function = reinterpret_cast<Result (*)(Arguments...)>(::dlsym(RTLD_DEFAULT, name));
  return function != nullptr ? function(arguments...) : Result();
}

// Sets the count of the calling thread alone, and returns the one that MKL had for it.
int set_own_threads(int count) {
  at::get_num_threads();  // adopts the process's default now, so that it replaces nothing later
  call_if_loaded<void>("omp_set_num_threads", count);
  return call_if_loaded<int>("MKL_Set_Num_Threads_Local", count);
}

struct IntraOpRegion {
  const kernels::Threads::Part& part;
  std::atomic<bool> failed = false;
  std::exception_ptr failure = nullptr;
};

void run_region_parts(int64_t begin, int64_t end, void* context) {
  IntraOpRegion& region = *static_cast<IntraOpRegion*>(context);
  try {
    for (int64_t index = begin; index < end; ++index) {
      region.part(index);
    }
  } catch (...) {
    if (!region.failed.exchange(true)) {
      region.failure = std::current_exception();
    }
  }
}

// at::parallel_for is a template, which is serial in code that is compiled without OpenMP. This is
// the copy inside libtorch.
void run_intra_op_region(int64_t parts, const kernels::Threads::Part& part) {
  IntraOpRegion region{part};
  const AOTITorchError status = torch_parallel_for(0, parts, 1, &run_region_parts, &region);
  if (region.failure) {
    std::rethrow_exception(region.failure);
  }
  MILLRACE_CHECK(status == AOTI_TORCH_SUCCESS, "libtorch could not run a parallel region");
}

// Gives the calling thread's team that thread's CPUs. Under OMP_PROC_BIND, OpenMP would bind the
// teams of all ranks to the same places.
void share_affinity_with_team(int count) {
  cpu_set_t mask;
  if (call_if_loaded<int>("omp_get_proc_bind") != 0 &&
      ::sched_getaffinity(0, sizeof(mask), &mask) == 0) {
    run_intra_op_region(count,
                        [&mask](int64_t /*part*/) { ::sched_setaffinity(0, sizeof(mask), &mask); });
  }
}

}  // namespace

// at::set_num_threads(count) would also store a default for the process, which every thread adopts
// at its first operator: loaders and transport threads would start teams of their own.
void set_intra_op_threads(int count) {
  at::set_num_threads(1);
  if (count > 1) {
    set_own_threads(count);
    share_affinity_with_team(count);
  }
}

kernels::Threads intra_op_threads() { return {at::get_num_threads(), &run_intra_op_region}; }

void run_on_one_thread(const std::function<void()>& work) {
  std::async(std::launch::async, [&work] {
    set_own_threads(1);
    work();
  }).get();
}

bool has_team_of(int count) {
  return at::get_num_threads() == count && !at::in_parallel_region() &&
         call_if_loaded<int>("omp_get_dynamic") == 0 &&
         call_if_loaded<int>("omp_get_thread_limit") >= count &&
         call_if_loaded<int>("omp_get_max_active_levels") > 0;
}

// OpenMP restores its own count when the region ends.
void run_on_team(const std::function<void(int index)>& work) {
  run_intra_op_region(at::get_num_threads(), [&work](int64_t index) {
    const c10::ParallelGuard allows_operators(false);
    const auto restore_mkl = c10::make_scope_exit([before = set_own_threads(1)] {
      call_if_loaded<int>("MKL_Set_Num_Threads_Local", before);
    });
    work(static_cast<int>(index));
  });
}

void parallel_ranges(int64_t items, int64_t item_elements,
                     const std::function<void(int64_t begin, int64_t end)>& visit) {
  kernels::for_ranges(intra_op_threads(),
                      {items, kernels::kElementFlops * static_cast<double>(item_elements)},
                      [&visit](kernels::WorkRange range) { visit(range.first, range.end()); });
}

}  // namespace millrace
