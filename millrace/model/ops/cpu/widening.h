// Matrix products, convolutions and attention of models that are stored in 16 bits. Where the CPU
// has no instructions for the format, libtorch's kernels are many times slower than in float32. The
// operands are therefore widened for one call, and its results rounded. A product's right factor
// is widened as it is packed. Attention is widened on every CPU without AMX. Private to `model`.
#pragma once

#include "millrace/model/ir/operator_table.h"

namespace millrace::internal {

// Whether it has 16 bits, and libtorch has no fast products in it on this CPU.
bool is_emulated_dtype(at::ScalarType dtype);

// Replaces the call's arguments by its results. Returns false, and does nothing, for other
// operators, dtypes and processors.
bool run_widened(const GraphOperator& op, const KernelCall& call);

}  // namespace millrace::internal
