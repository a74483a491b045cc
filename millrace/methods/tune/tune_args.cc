#include "millrace/methods/tune/tune_args.h"

#include "millrace/cli/common/subcommands.h"
#include "millrace/planning/config/load.h"

namespace millrace::cli {

extern const CommandEntry kTuneCommand = {
    .name = "tune",
    .make_args = default_args<TuneArgs>,
    .text = "Search for faster matrix product and convolution schedules",
    .example = "millrace tune examples/fashion_mnist.toml",
    .summary = "search for faster matrix product and convolution schedules",
    .section = "Measure this machine"};

void TuneArgs::add_flags(Subcommand& command) {
  add_run(command, run);
  command.count("--trials", trials, "schedules to measure per operator and shape")
      .flag("--compare", compare,
            "compare the search with random and genetic search; caches no schedule")
      .flag("--precompiled", precompiled,
            "tune only the precompiled kernels, which is quicker and needs no C++ compiler")
      .text("-o,--output", output, "FILE", "also write the run's plan with the tuned schedules");
}

void TuneArgs::check_flags(const Subcommand& command) const {
  if (compare && !output.empty()) {
    throw command.refusal("--compare and --output exclude each other; give one");
  }
}

void TuneArgs::check_input() const { read_run_config(run.config, run.set); }

std::vector<OutputFile> TuneArgs::list_files(InputFiles& inputs) const {
  add_config(inputs, run.config, run.set);
  return {OutputFile{output}};
}

}  // namespace millrace::cli
