// Kernels that were compiled at run time, each for one task and schedule. Such a kernel gives the
// bits of the precompiled one with the same schedule, so it changes only the speed. That is why
// one table can serve the whole process, as its loaded libraries do. Any thread may use it.
#pragma once

#include <functional>

#include "millrace/model/kernels/threads.h"
#include "millrace/model/kernels/tuned.h"

namespace millrace::kernels {

// Contiguous arrays, with channels-first images, in the order of the precompiled kernel's
// parameters.
struct CompiledOperands {
  const float* first;
  const float* second;
  float* output;
  const float* addend = nullptr;  // as in ProductOutput, or a forward convolution's bias
  int64_t addend_stride = 0;
};

struct CompiledKernel {
  Work work;  // its items are independent parts of the output
  std::function<void(const CompiledOperands&, WorkRange)> run;
};

// An earlier kernel for this task and schedule stays.
void add_compiled_kernel(const KernelTask& task, const KernelKnobs& knobs, CompiledKernel kernel);

// These return false, and do nothing, if no kernel has this shape, layout and schedule.
bool run_compiled(const Threads& threads, const Matmul& product);
bool run_compiled(const Threads& threads, TunedOperator pass, const ConvShape& shape,
                  const CompiledOperands& operands);

}  // namespace millrace::kernels
