// The tuner's tasks as calls of libtorch, which a tuned schedule has to beat.
#pragma once

#include "millrace/methods/tune/runner.h"

namespace millrace::cli {

tune::LibraryKernel libtorch_kernel();

}  // namespace millrace::cli
