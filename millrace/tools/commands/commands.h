// The subcommands that tools/tools.def registers. Each returns an exit status; errors are thrown.
#pragma once

#include "millrace/cli/common/options.h"
#include "millrace/core/report/output.h"

namespace millrace::cli {

int run_verify_command(const Options& options, Output& output);
int run_compare_command(const Options& options, Output& output);
int run_bench_command(const Options& options, Output& output);

// `millrace compare --until`.
int run_compare_until(const RunArgs& run, const UntilArgs& args, Output& output);

}  // namespace millrace::cli
