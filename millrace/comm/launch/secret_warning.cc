#include "millrace/comm/launch/secret_warning.h"

#include <fmt/format.h>

#include "millrace/comm/launch/find_world.h"

namespace millrace {

std::string secret_remedy(std::string_view started_by) {
  const std::string start =
      fmt::format("start it with `{}=$(openssl rand -hex 32)", kSecretVariable);
  if (started_by == "slurm") {
    return start + " srun --export=ALL ...`";
  }
  if (started_by == "mpirun") {
    return fmt::format("{} mpirun -x {} ...`", start, kSecretVariable);
  }
  if (started_by == "mpiexec") {
    return start + " mpiexec -genvall ...`";
  }
  return fmt::format(
      "run `openssl rand -hex 32` once, and `export {}=ITS_OUTPUT` before starting {}",
      kSecretVariable, started_by == "torchrun" ? "torchrun on each host" : "each process");
}

std::string secret_warning(std::string_view started_by) {
  return "warning: anybody can join this job; " + secret_remedy(started_by);
}

}  // namespace millrace
