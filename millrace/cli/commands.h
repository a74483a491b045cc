// The subcommands that need no libtorch. Each returns an exit status; errors are thrown.
#pragma once

#include "millrace/cli/common/options.h"
#include "millrace/comm/launch/launch.h"
#include "millrace/core/report/output.h"

namespace millrace::cli {

int run_list(const ListArgs& args, Output& output);
int run_plan(const PlanArgs& args, Output& output);
int run_schedule(const ScheduleArgs& args, Output& output);
int run_simulate(const SimulateArgs& args, Output& output);
int run_import(const ProfileArgs& args, Output& output);  // profile --from
int run_report(const ReportArgs& args, Output& output);
int run_status(Output& output);

inline constexpr const char* kSearchName = "auto";
// Where the search writes a schedule's plan: "my.sched" -> "my.plan.json".
std::string plan_file_of(const std::string& schedule_file);

// The processes that the command line asks for; nothing if this process is to do the work.
std::optional<LaunchPlan> processes_to_start(const Options& options);

// Becomes the script of `millrace run`, or its worker under another launcher. Returns only if the
// workers have failed. `torch_program` is the path of a program that calls run_program().
int run_script_command(const Options& options, const std::string& torch_program);

// The one of these that `options` name: !needs_torch(options).
int run_without_torch(const Options& options, Output& output);

}  // namespace millrace::cli
