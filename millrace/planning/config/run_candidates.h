// The candidates of `millrace compare --until`: named changes to one run.toml.
#pragma once

#include <string>
#include <vector>

#include "millrace/core/run_config.h"
#include "millrace/planning/config/command_args.h"

namespace millrace {

struct RunCandidate {
  std::string name;
  std::vector<std::string> settings{};  // those of --set, and then its own
  RunConfig config{};
};

// Each text is "NAME:KEY=VALUE,KEY=VALUE". Without any, the run itself is the only candidate.
// Throws what read_run_config() does, and for a candidate that cannot be timed to a target.
std::vector<RunCandidate> read_candidates(const RunArgs& run,
                                          const std::vector<std::string>& texts);

// Gives open layouts a worker per process. Several processes join once for all candidates, so this
// throws Error(kInvalidArgument) if their workers or link delays differ.
void share_processes(std::vector<RunCandidate>& candidates, int num_processes);

}  // namespace millrace
