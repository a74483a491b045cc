// What a run leaves behind: the files of its folder, and the tables that compare it with its
// prediction.
#pragma once

#include <string>

#include "millrace/api/trainer.h"
#include "millrace/runtime/train/loop/training_loop.h"

namespace millrace::internal {

// Passes the plan to `callback`, in full and in brief, if the run was planned.
void announce_plan(const ResolvedRun& run, int num_processes, const Callback& callback);

// Writes configuration, profile, cluster, plan and prediction.
void write_run_inputs(const std::string& dir, const ResolvedRun& run,
                      const TrainerOptions& options);

// In all processes; process 0 writes their counters. A failure to write is only a note.
void write_counters(World& world, const std::string& dir, const Callback& callback);

// Writes the trace and the report, and passes the end of the run to `callback`. A failure to
// write either is only a note.
void finish_run(const ResolvedRun& run, const TrainResult& result, const Callback& callback);

// Passes the measured and predicted times of steps `first` to `last` to `callback`.
void compare_first_steps(const ResolvedRun& run, const Trace& measured, int64_t first, int64_t last,
                         const Callback& callback);

}  // namespace millrace::internal
