// Chooses what runs float32 matrix products on this machine, by timing each candidate.
#pragma once

#include "millrace/core/kernel_choices.h"
#include "millrace/core/product_classes.h"

namespace millrace {

struct ProductChoice {
  ProductKernel kernel = ProductKernel::kLibrary;
  ProductClasses library_classes{};  // the exceptions

  bool uses_library(const ProductShape& shape) const;
};

// Returns the choice of `tuning`, which may be null, if this machine has its kernel. Otherwise it
// is the kernel that MILLRACE_PRODUCTS names, or else is measured once per machine and cached.
// Throws Error(kInvalidArgument) if that variable names no kernel of this machine.
ProductChoice product_choice_of(const KernelTuning* tuning);

}  // namespace millrace
