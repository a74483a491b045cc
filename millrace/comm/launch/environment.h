// What the launcher takes from and hands on with the environment.
#pragma once

#include <string>
#include <string_view>
#include <vector>

namespace millrace {

// The Python of the package whose `millrace` command started this program.
inline constexpr const char* kInterpreterVariable = "MILLRACE_INTERPRETER";

// With a number from 0 appended: an argument of --env, for the supervisor of `millrace run`.
inline constexpr const char* kEnvArgumentVariable = "MILLRACE_ENV_";

// Our environment with some variables of its own ("NAME=value"), and without a board of another
// launcher.
std::vector<std::string> environment_with(const std::vector<std::string>& variables);

// What processes on other hosts get: `chosen` ("NAME=value"), and our variables that configure
// Gloo, NCCL, ports and the number of BLAS threads.
std::vector<std::string> forwarded_variables(const std::vector<std::string>& chosen);

// NAME of "NAME=value".
std::string_view variable_name(std::string_view variable);

// Turns each `--env NAME=VALUE` of main()'s arguments into `--env NAME`, once they are parsed. The
// process list shows that memory, and the launcher passes it on to other hosts.
void erase_variable_values(int argc, char** argv);

// The path of a program by PATH; one with a slash is a path. Throws Error(kUnsupported) that says
// what to install.
std::string find_in_path(const std::string& program);

}  // namespace millrace
