#include "millrace/methods/replay/replay_args.h"

namespace millrace::cli {

extern const CommandEntry kReplayCommand = {
    .name = "replay",
    .make_args = default_args<ReplayArgs>,
    .text = "Replay a run's trace to find its critical path and estimate the effect of changes",
    .example =
        "millrace replay runs/fashion_mnist --set link.bandwidth=x2\n  "
        "millrace replay runs/fashion_mnist --optimize",
    .summary = "find a run's critical path and estimate the effect of changes",
    .section = "Train and analyze",
    .after = "report"};

void ReplayArgs::add_flags(Subcommand& command) {
  command.positional("DIR", dir, "run directory")
      .texts("--set", set, "KEY=VALUE",
             "what-if change; may be repeated. KEY is link, message, reduce or linkA-B with "
             ".bandwidth or .latency, or device, rankN or stageN with .speed. VALUE is a factor "
             "(x2), bytes per second or seconds")
      .flag("--optimize", optimize,
            "suggest gradient fusion, partitioning, operator fusion and activation checkpointing "
            "(recompute)")
      .text("--trace", trace, "FILE",
            "write the replayed trace to this file, with every --set applied");
}

std::vector<OutputFile> ReplayArgs::list_files(InputFiles& inputs) const {
  inputs.run(dir);
  return {OutputFile{trace}};
}

}  // namespace millrace::cli
