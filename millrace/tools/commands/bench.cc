// millrace compare and millrace bench.
#include "millrace/tools/bench/bench.h"

#include "millrace/tools/commands/commands.h"

namespace millrace::cli {

int run_compare_command(const Options& options, Output& output) {
  return options.until.target.empty()
             ? bench::run_compare(options.compare, output)
             : run_compare_until(options.compare.run, options.until, output);
}

int run_bench_command(const Options& options, Output& output) {
  return bench::run_bench(options.bench, output);
}

}  // namespace millrace::cli
