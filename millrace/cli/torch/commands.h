// The subcommands that need libtorch. Each returns an exit status; errors are thrown.
#pragma once

#include "millrace/cli/common/options.h"
#include "millrace/core/report/output.h"

namespace millrace::cli {

int run_train(const TrainArgs& args, Output& output);
int run_profile(const ProfileArgs& args, Output& output);
int run_eval(const EvalArgs& args, Output& output);
int run_export(const ExportArgs& args, Output& output);
int run_predict(const PredictArgs& args, Output& output);
int run_doctor(const DoctorArgs& args, Output& output);
int run_doctor_hosts(const DoctorArgs& args, Output& output);
int run_self_test(const DoctorArgs& args, Output& output);
int run_method_command(const MethodCall& call, Output& output);  // a TORCH_COMMAND
// A command that tools/tools.def implements by TOOL(command, symbol). `symbol` has this type.
int run_tool(const Options& options, Output& output);

}  // namespace millrace::cli
