// Generates the C++ source of one schedule for one task. Sizes, strides, blocks and the register
// tile are constants in it. It includes no header, so it compiles in a fraction of a second.
//
// The code adds each element's terms in the order of the precompiled kernel with that schedule, so
// both give the same bits. It is free in everything else, such as the axis that its vectors span.
#pragma once

#include <optional>
#include <string>

#include "millrace/model/kernels/compiled.h"

namespace millrace::tune {

// kernels::copy_into_rows, which generated code calls to pack and transpose.
using CopyFunction = void(const float* from, int64_t row_stride, int64_t column_stride,
                          int64_t rows, int64_t columns, float* to, int64_t to_stride);
// Computes the items of its work from `first_item` to before `end_item`.
using GeneratedFunction = void(const kernels::CompiledOperands& operands, int64_t first_item,
                               int64_t end_item, float* scratch, CopyFunction* copy);
inline constexpr const char* kGeneratedSymbol = "millrace_generated_kernel";

struct KernelSource {
  kernels::InstructionSet set;
  std::string text;  // names Millrace's version and the instruction set
  kernels::Work work;
  int64_t scratch_floats;
};

// Nothing for the default schedule, Winograd's algorithm, the input gradient of a convolution with
// stride, or a shape that is invalid or huge.
std::optional<KernelSource> kernel_source(const KernelTask& task, const KernelKnobs& knobs,
                                          kernels::InstructionSet set);

}  // namespace millrace::tune
