// A task's result by its definition, one element at a time, without any of the kernels' code.
#pragma once

#include "millrace/methods/tune/runner.h"

namespace millrace::tune {

// The elements of `first`, `second` and `output`.
std::array<int64_t, 3> operand_sizes(const KernelTask& task);

// Sums in `Number`, which is float or double.
template <typename Number>
Number defined_element(const KernelTask& task, const TaskOperands& operands, int64_t element);

}  // namespace millrace::tune
