// Chooses the layout of a run from the keys that the user gave and from what the model allows.
// run.toml, Trainer and parallelize all call choose_layout(). It fills in keys of [parallel];
// plan_run() then decides what they leave open. Pure functions.
#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/core/constraints.h"
#include "millrace/core/plan.h"

namespace millrace {

struct LayoutRequest {
  ExecutionPath path = ExecutionPath::kRunFile;
  Value parallel = Value::map();  // the keys that the user gave, without those that are "auto"
  int processes = 1;              // with placed weights, the devices that hold some
  int cores = 1;                  // of this process and those that it starts
  bool shares_cores = false;      // a launcher's other processes have the host's other cores
  int running_workers = 0;        // of a run that has begun, which keeps them; otherwise 0
};

// What the model and its batch allow.
struct ModelLimits {
  int64_t samples = 1;         // of a batch
  bool mixes_samples = false;  // as batch norm does, so that dividing the batch changes the result
  std::string whole_batch{};   // why the batch cannot be divided, if so
  bool on_gpu = false;         // with placed weights: all devices are GPUs of this process
  // The rest is read only for a module's calls (ExecutionPath::kFallback and later ones).
  std::vector<std::string> layers{};
  std::string schedule{};       // the default for the order of their passes; none without gradients
  bool checkpoints = false;     // the script uses activation checkpointing
  bool has_one_sample = false;  // that is the reason in `whole_batch`, and needs no note
  bool splits_sequence = false;  // some layer can divide its tokens
};

struct ChosenLayout {
  Value parallel;
  int64_t batch = 1;   // the default of train.batch
  std::string note{};  // why this is not the layout that was asked for, if so
};

// Trainer keeps every key that was given, and planning rejects a layout that the model cannot have.
// A module's calls get the nearest possible layout instead, with a note.
ChosenLayout choose_layout(const LayoutRequest& request, const ModelLimits& model);

// Returns the plan of a module's calls, and the layout's note. A module on one GPU needs no
// `planner`.
std::pair<Plan, std::string> plan_calls(const LayoutRequest& request, const ModelLimits& model,
                                        const std::function<Plan(const ChosenLayout&)>& planner);

// The workers that the keys and the processes need. The keys may still be unchecked.
int64_t least_workers(const Value& parallel, int processes);

// The workers to start for a module's calls. A plan may use fewer.
int64_t call_workers(const LayoutRequest& request);
// Whether the keys ask for parts of the batch, or leave the planner workers to give parts to.
bool may_divide_calls(const LayoutRequest& request);
// Whether the user asked for nothing, so that calls may also run in Python where that is faster.
bool leaves_calls_open(const LayoutRequest& request);

}  // namespace millrace
