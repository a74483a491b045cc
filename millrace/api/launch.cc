#include "millrace/api/launch.h"

#include <cstdlib>

#include "millrace/launch/plan_launch.h"

namespace millrace {

std::optional<int> launch_processes(const RunConfig& config, const LaunchOptions& options, int argc,
                                    char** argv) {
  const std::optional<LaunchPlan> plan = plan_launch(options, config.parallel.workers, std::getenv);
  if (!plan) {
    return std::nullopt;
  }
  return launch_command_line(*plan, kThisProgram, argc, argv);
}

}  // namespace millrace
