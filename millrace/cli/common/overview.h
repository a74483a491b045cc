// The text of `millrace --help`.
#pragma once

#include <string>

namespace millrace::cli {

std::string command_overview();

}  // namespace millrace::cli
