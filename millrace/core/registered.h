// Picks the function that a method has registered for a seam that takes only one.
#pragma once

#include <initializer_list>
#include <string>

#include "millrace/base/error.h"

namespace millrace {

// Throws Error(kUnsupported) that names `feature` if this build has none.
template <typename Function>
Function first_registered(std::initializer_list<Function> functions, const std::string& feature) {
  if (functions.size() == 0) {
    throw Error(ErrorCode::kUnsupported, feature + " needs a build with MILLRACE_METHODS=ON");
  }
  return *functions.begin();
}

}  // namespace millrace
