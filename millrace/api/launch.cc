#include "millrace/api/launch.h"

#include <cstdlib>
#include <string>

#include "millrace/comm/launch/child.h"
#include "millrace/comm/launch/gpu_defaults.h"
#include "millrace/comm/launch/plan_launch.h"
#include "millrace/comm/launch/restart.h"
#include "millrace/planning/config/process_workers.h"

namespace millrace {

std::optional<int> launch_processes(const RunConfig& config, const LaunchOptions& options, int argc,
                                    char** argv) {
  const std::optional<LaunchPlan> plan =
      plan_launch(with_gpu_defaults(options, config), stated_workers(config.parallel), std::getenv,
                  restart_policy(config.parallel));
  if (!plan) {
    const std::string note = foreign_launcher_note(
        find_world({.engine = options.backend}, std::getenv), config.parallel);
    if (!note.empty()) {
      print_launcher_line(note);
    }
    return std::nullopt;
  }
  return launch_command_line(*plan, kThisProgram, argc, argv);
}

}  // namespace millrace
