// Chooses what runs float32 matrix products on this machine, by timing each candidate.
#pragma once

#include <string>
#include <utility>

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

// The name and the text of this machine's cached measurement. Both are empty if there is none.
using CachedProducts = std::pair<std::string, std::string>;
CachedProducts cached_products();
// Caches another machine's measurement, if that has the same processor and this one has none.
void adopt_cached_products(const CachedProducts& other);

}  // namespace millrace
