// Where the processes of a run are started.
#pragma once

#include <optional>
#include <string>
#include <vector>

namespace millrace {

struct LaunchOptions {
  // The ranks are spread over this many processes. Default: one per slot of `hosts`, else one
  // per GPU for device "cuda", else one.
  std::optional<int> processes{};
  // "gloo", "mpi" or "nccl". Default: mpi under mpirun, nccl with a process per GPU, else gloo.
  std::string backend{};
  std::string hosts{};  // a file with one host per line, reached by ssh. Default: this machine
  // With `hosts`: variables for every process, as "NAME=value", or "NAME" for this process's value.
  std::vector<std::string> env{};
};

}  // namespace millrace
