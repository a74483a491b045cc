// The checks of the self-test that need the converter, and so run in the Python package
// (python/millrace/_self_test). Its `millrace` command names the interpreter.
#pragma once

#include <string_view>
#include <vector>

#include "millrace/cli/torch/self_test_checks.h"

namespace millrace::cli {

// A check whose finding starts with this could not run, as for want of a package.
inline constexpr std::string_view kSkippedPrefix = "skipped: ";

std::vector<SelfTestCheck> python_checks();
bool has_python_package();

}  // namespace millrace::cli
