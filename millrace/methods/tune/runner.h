// Runs one task on random operands, in the calling thread: under a schedule, as generated code, in
// the library, or as a naive loop. Times are the thread's CPU time.
#pragma once

#include <functional>
#include <vector>

#include "millrace/core/kernel_choices.h"
#include "millrace/model/kernels/compiled.h"

namespace millrace::tune {

// Contiguous arrays. `first` and `second` are in the order of the kernel's parameters.
struct TaskOperands {
  const float* first;
  const float* second;
  float* output;
};

// The same task in the library that training would otherwise call. Returns its contiguous result,
// which is `output` or stays valid until the next call.
using LibraryKernel = std::function<const float*(const KernelTask&, const TaskOperands&)>;

class TaskRunner {
 public:
  // With kMatrixUnit, the default schedule of a large product runs there, as it does in training.
  explicit TaskRunner(const KernelTask& task, ProductKernel products = ProductKernel::kVector);

  // The fastest of a few calls. Throws Error(kInternal) if sampled elements of the result differ
  // from float64's by more than 1e-4 of the largest.
  double time_s(const KernelKnobs& knobs);
  double time_s(const LibraryKernel& library);
  double time_s(const kernels::CompiledKernel& kernel);
  // From the first elements of the output, scaled to all.
  double naive_time_s();
  // Throws likewise if any element differs from the library's.
  void check_against(const LibraryKernel& library, const KernelKnobs& knobs);
  // Whether every element has the bits that the precompiled kernel gives with this schedule.
  bool has_equal_bits(const kernels::CompiledKernel& kernel, const KernelKnobs& knobs);

 private:
  void run_schedule(const KernelKnobs& knobs, const TaskOperands& x) const;
  void run_kernel(const kernels::CompiledKernel& kernel, const TaskOperands& x) const;
  TaskOperands next_operands();
  TaskOperands cleared_operands();
  double fastest_s(const std::function<void(const TaskOperands&)>& call);
  void check_error(double error, const KernelKnobs& knobs, const char* reference) const;

  KernelTask task_;
  ProductKernel products_;
  std::array<int64_t, 3> sizes_;  // of the operands
  // Successive calls take successive copies, so that none finds its operands in a core's caches.
  std::vector<std::array<std::vector<float>, 3>> copies_;
  std::size_t calls_ = 0;
  std::vector<std::pair<int64_t, double>> expected_;  // elements of the output, and their values
  double largest_ = 0;
};

}  // namespace millrace::tune
