// Decides whether a run starts processes of its own, and which.
#pragma once

#include <optional>

#include "millrace/comm/launch/find_world.h"
#include "millrace/comm/launch/launch.h"
#include "millrace/comm/launch/launch_options.h"

namespace millrace {

// Nothing where this process is to train itself: alone, or as part of a world that it finds. Else
// the plan, but for the program and its arguments. Reads the file of hosts; throws what find_world
// and parse_hosts do, and Error(kInvalidArgument) for fewer workers than processes, an engine
// without processes, hosts within a world, and variables without hosts. With restarts there is a
// plan for a single process too. Without `num_workers` there is one worker per process.
std::optional<LaunchPlan> plan_launch(const LaunchOptions& args, std::optional<int> num_workers,
                                      const GetVariable& get, const RestartPolicy& restart = {});

// Throws Error(kInvalidArgument) for variables without hosts, and for hosts if this process's
// `place` is already part of a world.
void check_launch_options(const LaunchOptions& args, const WorldPlace& place);

// Sets the plan's port, remote shell and variables, which apply to other hosts.
void read_remote_settings(const LaunchOptions& args, const GetVariable& get, LaunchPlan& plan);

}  // namespace millrace
