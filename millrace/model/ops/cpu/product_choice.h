// Chooses what runs float32 matrix products on this machine, by timing each candidate.
#pragma once

#include "millrace/core/kernel_choices.h"

namespace millrace {

// Measured once per machine and cached, unless MILLRACE_PRODUCTS names one.
// Throws Error(kInvalidArgument) if that is not one that this machine has.
ProductKernel fastest_product_kernel();

bool has_product_kernel(ProductKernel kernel);

// The one that `tuning` names if this machine has it, or else the fastest. `tuning` may be null.
ProductKernel product_kernel_of(const KernelTuning* tuning);

}  // namespace millrace
