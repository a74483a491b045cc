// Skips a test of shared code that uses a method, in a build with MILLRACE_METHODS=OFF.
#pragma once

#include <gtest/gtest.h>

#include "millrace/planning/planner/planner.h"

namespace millrace {

inline bool has_methods() { return planner_traits("flexflow").splits_layers; }

}  // namespace millrace

#define MILLRACE_NEEDS_METHODS()                 \
  if (!::millrace::has_methods()) {              \
    GTEST_SKIP() << "built without the methods"; \
  }
