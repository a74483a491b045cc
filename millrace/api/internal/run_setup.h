// What happens before a run's first step: finding its checkpoint, loading and comparing its model
// and data, and planning. Collective over the processes.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/api/internal/run_directory.h"
#include "millrace/runtime/train/prepare.h"
#include "millrace/runtime/train/state/checkpointing.h"

namespace millrace::internal {

struct RunSetup {
  RunConfig config;
  std::shared_ptr<Workload> workload;  // null if `config` names it
  StateDict optimizer_state;
  PrepareOptions options;
  const RunDirectory* directory = nullptr;  // in process 0
  std::string resume;                       // where another process has its copy of the checkpoint
  bool shares_files = false;                // all processes are known to read the very same files
};

struct PreparedRun {
  ResolvedRun run;
  std::shared_ptr<Workload> workload;  // the run's, which only its owner may change
  std::optional<ResumePoint> resume;
  std::vector<std::string> notes;  // about the data and the checkpoint; the callback has had them
};

// Rejects a checkpoint or a process that does not fit before anything is measured.
PreparedRun set_up_run(RunSetup setup);
// The same for an ExternalModel. Nothing is measured, and the plan is one stage on one rank.
PreparedRun set_up_unplanned_run(RunSetup setup);

// The configuration with the number of workers that these processes have.
RunConfig with_workers_of(const WorldPlace& place, RunConfig config);

// For RunStart::settings.
std::string settings_digest(const RunIdentity& identity);

// The plan for the survivors of a failure, from the measurements of `before`. Reads no file that
// `before` has read, except a schedule's. `workload` is that of `before`. `ranks`: their numbers in
// `before`.
ResolvedRun replan_for_survivors(const ResolvedRun& before, std::shared_ptr<Workload> workload,
                                 const std::vector<int>& ranks, JoinedWorld* world);

}  // namespace millrace::internal
